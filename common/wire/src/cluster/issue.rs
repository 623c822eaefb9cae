//! Makes keys and certificates.
//!
//! The authority's certificate is always made from the same parameters ([`authority_params`]), so that issuing needs
//! nothing but its key. Two clusters share that subject name; the signatures tell them apart.

use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SigningKey, date_time_ymd,
};
use ring::rand::{SecureRandom, SystemRandom};
use rustls_pki_types::CertificateDer;
use webpki::EndEntityCert;

use super::ClusterError;

/// A certificate and its key, both as PEM text.
pub(super) struct Issued {
    pub(super) cert_pem: String,
    pub(super) key_pem: String,
}

fn failed(name: &str) -> impl Fn(rcgen::Error) -> ClusterError {
    move |e| ClusterError::Issue { name: name.to_owned(), why: e.to_string() }
}

fn authority_params() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = common_name("mosix cluster authority");
    // It signs members only, never another authority.
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    set_validity(&mut params);
    params
}

fn common_name(text: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, text);
    name
}

/// Fixed dates: a node whose clock was reset must still be able to come back.
fn set_validity(params: &mut CertificateParams) {
    params.not_before = date_time_ymd(2020, 1, 1);
    params.not_after = date_time_ymd(2099, 12, 31);
}

/// A new authority.
pub(super) fn new_authority() -> Result<Issued, ClusterError> {
    let failed = failed("the cluster's authority");
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(&failed)?;
    let cert = authority_params().self_signed(&key).map_err(&failed)?;
    Ok(Issued { cert_pem: cert.pem(), key_pem: key.serialize_pem() })
}

/// A key and certificate for a member.
pub(super) fn member(ca_key_pem: &[u8], name: &str, serial: u64) -> Result<Issued, ClusterError> {
    let key = new_key(name)?;
    Ok(Issued { cert_pem: certificate(ca_key_pem, name, &key, serial)?, key_pem: key.serialize_pem() })
}

/// The key of a node that joins, as PEM text, and the request to sign it, as DER. `known` is a key that it made before.
pub(super) fn signing_request(name: &str, known: Option<&str>) -> Result<(String, Vec<u8>), ClusterError> {
    let key = known.and_then(|pem| KeyPair::from_pem(pem).ok()).map_or_else(|| new_key(name), Ok)?;
    let request = CertificateParams::default().serialize_request(&key).map_err(failed(name))?;
    Ok((key.serialize_pem(), request.der().to_vec()))
}

/// A certificate for the key of a signing request. Everything else in the request is ignored.
pub(super) fn requested(ca_key_pem: &[u8], name: &str, request: &[u8], serial: u64) -> Result<String, ClusterError> {
    let request = CertificateSigningRequestParams::from_der(&request.into()).map_err(failed(name))?;
    certificate(ca_key_pem, name, &request.public_key, serial)
}

/// Whether a certificate is for the key of a signing request.
pub(super) fn is_for(certificate: &CertificateDer<'_>, request: &[u8]) -> bool {
    let certified = EndEntityCert::try_from(certificate).map(|certificate| certificate.subject_public_key_info().to_vec());
    let requested = CertificateSigningRequestParams::from_der(&request.into()).map(|request| request.public_key.subject_public_key_info());
    matches!((certified, requested), (Ok(certified), Ok(requested)) if certified == requested)
}

/// A signature by the authority's key, ECDSA P-256 with SHA-256.
pub(super) fn sign(ca_key_pem: &[u8], message: &[u8]) -> Result<Vec<u8>, ClusterError> {
    authority_key(ca_key_pem)?.sign(message).map_err(failed("the list of members"))
}

fn new_key(name: &str) -> Result<KeyPair, ClusterError> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed(name))
}

fn authority_key(ca_key_pem: &[u8]) -> Result<KeyPair, ClusterError> {
    const OWNER: &str = "the cluster's authority";
    let text = std::str::from_utf8(ca_key_pem)
        .map_err(|_| ClusterError::Issue { name: OWNER.to_owned(), why: "ca.key is not a PEM file".to_owned() })?;
    KeyPair::from_pem(text).map_err(failed(OWNER))
}

/// A certificate for a member, valid as client and as server, with the member's name as its one DNS name.
fn certificate(ca_key_pem: &[u8], name: &str, key: &impl PublicKeyData, serial: u64) -> Result<String, ClusterError> {
    let failed = failed(name);
    let issuer = Issuer::new(authority_params(), authority_key(ca_key_pem)?);
    let mut params = CertificateParams::new([name.to_owned()]).map_err(&failed)?;
    params.distinguished_name = common_name(name);
    params.serial_number = Some(serial.into());
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    set_validity(&mut params);
    Ok(params.signed_by(key, &issuer).map_err(&failed)?.pem())
}

/// 32 bytes from the system's generator.
pub(super) fn random_key() -> Result<[u8; 32], ClusterError> {
    let mut key = [0_u8; 32];
    SystemRandom::new().fill(&mut key).map_err(|_| ClusterError::Issue {
        name: "gossip.key".to_owned(),
        why: "the system's random number generator failed".to_owned(),
    })?;
    Ok(key)
}
