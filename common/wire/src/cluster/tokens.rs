//! Tokens: what lets a new node join.
//!
//! A [`Token`] goes to the new node as text. It names the authority by the SHA-256 of its certificate, so that the new node knows whom it
//! gives the secret to. `tokens.toml`, beside `ca.key`, has no secrets but an HMAC made with each.

use std::fmt;
use std::path::Path;
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use data_encoding::{BASE64URL_NOPAD, HEXLOWER};
use mosix_api::stored::cluster::{TokenRow, Tokens};
use ring::digest::{SHA256, digest};
use ring::hmac::{self, HMAC_SHA256};
use ring::rand::{SecureRandom, SystemRandom};

use super::admit::Refusal;
use super::{CA_CERT, CA_KEY, ClusterError, files, read_cert};

/// File name of the list of tokens.
pub const TOKENS: &str = "tokens.toml";

/// How long an ended token is remembered, so that its owner is told what is wrong with it.
const REMEMBERED_S: u64 = 24 * 3600;
const PREFIX: &str = "mosix1_";
const ID_BYTES: usize = 8;
const SECRET_BYTES: usize = 20;
const DIGEST_BYTES: usize = 32;

/// SHA-256 of a certificate.
pub(crate) fn fingerprint(certificate: &[u8]) -> Vec<u8> {
    digest(&SHA256, certificate).as_ref().to_vec()
}

/// A token with its secret. `Display` gives the text for `mosixctl join`; `Debug` hides the secret.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    /// Of the authority's certificate.
    pub(crate) fingerprint: Vec<u8>,
    pub(crate) id: Vec<u8>,
    pub(crate) secret: Vec<u8>,
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Token").field("id", &HEXLOWER.encode(&self.id)).finish_non_exhaustive()
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = [&*self.fingerprint, &*self.id, &*self.secret].concat();
        write!(f, "{PREFIX}{}", BASE64URL_NOPAD.encode(&bytes))
    }
}

/// The text is no token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the token is incomplete: copy the whole token that `mosixctl cluster token` printed, starting with {PREFIX}")]
pub struct BadToken;

impl FromStr for Token {
    type Err = BadToken;

    fn from_str(text: &str) -> Result<Self, BadToken> {
        let body = text.trim().strip_prefix(PREFIX).ok_or(BadToken)?;
        let bytes = BASE64URL_NOPAD.decode(body.as_bytes()).map_err(|_| BadToken)?;
        if bytes.len() != DIGEST_BYTES + ID_BYTES + SECRET_BYTES {
            return Err(BadToken);
        }
        let (fingerprint, rest) = bytes.split_at(DIGEST_BYTES);
        let (id, secret) = rest.split_at(ID_BYTES);
        Ok(Self { fingerprint: fingerprint.to_vec(), id: id.to_vec(), secret: secret.to_vec() })
    }
}

fn add(tokens: &mut Tokens, token: &Token, uses: u32, ends_s: u64) {
    let proof = hmac::sign(&hmac::Key::new(HMAC_SHA256, &token.secret), &token.id);
    tokens.token.push(TokenRow { id: HEXLOWER.encode(&token.id), uses, ends_s, proof: HEXLOWER.encode(proof.as_ref()) });
}

/// Whether a node could join at `now_s`.
fn any_valid(tokens: &Tokens, now_s: u64) -> bool {
    tokens.token.iter().any(|row| row.uses > 0 && now_s < row.ends_s)
}

fn forget_old(tokens: &mut Tokens, now_s: u64) {
    tokens.token.retain(|row| now_s < row.ends_s.saturating_add(REMEMBERED_S));
}

/// Counts one use. Only who knows the secret is told why a token is refused.
pub(super) fn redeem(tokens: &mut Tokens, id: &[u8], secret: &[u8], now_s: u64) -> Result<(), Refusal> {
    let name = HEXLOWER.encode(id);
    let row = tokens.token.iter_mut().find(|row| row.id == name).ok_or(Refusal::WrongToken)?;
    let proof = HEXLOWER.decode(row.proof.as_bytes()).unwrap_or_default();
    // In constant time.
    hmac::verify(&hmac::Key::new(HMAC_SHA256, secret), id, &proof).map_err(|_| Refusal::WrongToken)?;
    if now_s >= row.ends_s {
        return Err(Refusal::Expired { ago_s: now_s - row.ends_s });
    }
    row.uses = row.uses.checked_sub(1).ok_or(Refusal::UsedUp)?;
    Ok(())
}

pub(super) fn read(dir: &Path) -> Result<Tokens, ClusterError> {
    let path = dir.join(TOKENS);
    if !path.exists() {
        return Ok(Tokens::default());
    }
    let text = files::read_secret(&path)?;
    toml::from_slice(&text).map_err(|e| ClusterError::Damaged { path, why: e.to_string() })
}

pub(super) fn write(tokens: &Tokens, dir: &Path) -> Result<(), ClusterError> {
    let path = dir.join(TOKENS);
    let text = toml::to_string(tokens).map_err(|e| ClusterError::Damaged { path: path.clone(), why: e.to_string() })?;
    files::write(&path, text.as_bytes(), files::SECRET)
}

/// Seconds since 1970.
pub(crate) fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// Makes a token with which `uses` nodes can join within `valid_for`.
///
/// # Errors
/// [`ClusterError::NoAuthority`] without `ca.key`, or what reading and writing the folder gives.
pub fn make_token(dir: &Path, uses: u32, valid_for: Duration) -> Result<Token, ClusterError> {
    let mut random = [0_u8; ID_BYTES + SECRET_BYTES];
    SystemRandom::new().fill(&mut random).map_err(|_| ClusterError::Issue {
        name: "a new node".to_owned(),
        why: "the system's random number generator failed".to_owned(),
    })?;
    let (id, secret) = random.split_at(ID_BYTES);
    change(dir, |tokens| {
        let token = Token { fingerprint: fingerprint(&read_cert(&dir.join(CA_CERT))?), id: id.to_vec(), secret: secret.to_vec() };
        add(tokens, &token, uses, now_s().saturating_add(valid_for.as_secs()));
        Ok(token)
    })
}

/// The tokens with which nodes can still join.
///
/// # Errors
/// As [`make_token`].
pub fn tokens(dir: &Path) -> Result<Vec<TokenRow>, ClusterError> {
    needs_authority(dir)?;
    let now_s = now_s();
    Ok(read(dir)?.token.into_iter().filter(|row| row.uses > 0 && now_s < row.ends_s).collect())
}

/// Ends a token. Returns whether there was one of this id.
///
/// # Errors
/// As [`make_token`].
pub fn revoke_token(dir: &Path, id: &str) -> Result<bool, ClusterError> {
    change(dir, |tokens| {
        let before = tokens.token.len();
        tokens.token.retain(|row| row.id != id);
        Ok(tokens.token.len() < before)
    })
}

/// Whether a node could join now.
pub(crate) fn is_open(dir: &Path) -> bool {
    dir.join(CA_KEY).exists() && read(dir).is_ok_and(|tokens| any_valid(&tokens, now_s()))
}

fn needs_authority(dir: &Path) -> Result<(), ClusterError> {
    if super::holds_authority(dir) { Ok(()) } else { Err(ClusterError::NoAuthority(dir.to_owned())) }
}

fn change<T>(dir: &Path, change: impl FnOnce(&mut Tokens) -> Result<T, ClusterError>) -> Result<T, ClusterError> {
    needs_authority(dir)?;
    let _lock = files::lock_dir(dir)?;
    let mut tokens = read(dir)?;
    forget_old(&mut tokens, now_s());
    let result = change(&mut tokens)?;
    write(&tokens, dir)?;
    Ok(result)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn token(seed: u8) -> Token {
        Token { fingerprint: vec![seed; DIGEST_BYTES], id: vec![seed; ID_BYTES], secret: vec![seed ^ 0xff; SECRET_BYTES] }
    }

    proptest! {
        #[test]
        fn text_gives_the_token_back(bytes in prop::collection::vec(any::<u8>(), DIGEST_BYTES + ID_BYTES + SECRET_BYTES)) {
            let text = format!("{PREFIX}{}", BASE64URL_NOPAD.encode(&bytes));
            prop_assert_eq!(text.parse::<Token>().unwrap().to_string(), text);
        }

        #[test]
        fn any_text_is_a_token_or_an_error(text in ".*") {
            let _ = text.parse::<Token>();
        }

        /// However often and whenever it is tried, a token admits no more nodes than it should, and none after its end.
        #[test]
        fn a_token_admits_no_more_than_it_should(uses in 0_u32..5, ends_s in 0_u64..100, tries in prop::collection::vec((0_u64..200, any::<bool>()), 0..30)) {
            let (mut tokens, token) = (Tokens::default(), token(1));
            add(&mut tokens, &token, uses, ends_s);
            let mut admitted = 0;
            for (now_s, is_right) in tries {
                let secret = if is_right { token.secret.clone() } else { vec![0; SECRET_BYTES] };
                if redeem(&mut tokens, &token.id, &secret, now_s).is_ok() {
                    prop_assert!(is_right && now_s < ends_s);
                    admitted += 1;
                }
            }
            prop_assert!(admitted <= uses);
        }
    }

    #[test]
    fn only_the_owner_is_told_why() {
        let (mut tokens, token) = (Tokens::default(), token(1));
        add(&mut tokens, &token, 1, 100);
        assert_eq!(redeem(&mut tokens, &token.id, &[0; SECRET_BYTES], 200), Err(Refusal::WrongToken));
        assert_eq!(redeem(&mut tokens, &token.id, &token.secret, 200), Err(Refusal::Expired { ago_s: 100 }));
        assert_eq!(redeem(&mut tokens, &token.id, &token.secret, 50), Ok(()));
        assert_eq!(redeem(&mut tokens, &token.id, &token.secret, 50), Err(Refusal::UsedUp));
    }

    #[test]
    fn no_secret_is_stored_or_shown() {
        let (mut tokens, token) = (Tokens::default(), token(7));
        add(&mut tokens, &token, 1, 100);
        let secret = HEXLOWER.encode(&token.secret);
        assert!(!toml::to_string(&tokens).unwrap().contains(&secret) && !format!("{token:?}").contains(&secret));
    }
}
