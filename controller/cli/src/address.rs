//! Where a daemon listens, as a user writes it: an address or a host's name, with or without a port.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};

use anyhow::{Context, Result, bail};

/// Port of a daemon for which none is given.
pub(crate) const DEFAULT_PORT: u16 = 7660;

const FORMS: &str = "give an IP address or a host's name, with a port if it is not 7660: 10.0.0.7, [2001:db8::7]:7661, ws1";

/// The address of `text`. A name is looked up now: members keep the address.
///
/// # Errors
/// As [`resolve_all`].
pub(crate) fn resolve(text: &str) -> Result<SocketAddr> {
    let found = resolve_all(text)?;
    // Debian's /etc/hosts has a loopback address for the machine's own name.
    let best = found.iter().find(|address| !address.ip().is_loopback()).or(found.first());
    best.copied().with_context(|| format!("no address is known for {text:?}; {FORMS}"))
}

/// All addresses of `text`.
///
/// # Errors
/// It has another form, or nobody knows the name.
pub(crate) fn resolve_all(text: &str) -> Result<Vec<SocketAddr>> {
    if let Ok(address) = text.parse() {
        return Ok(vec![address]);
    }
    let bare = text.strip_prefix('[').and_then(|text| text.strip_suffix(']')).unwrap_or(text);
    if let Ok(ip) = bare.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(ip, DEFAULT_PORT)]);
    }
    let (host, port) = match text.split_once(':') {
        Some((host, port)) => (host, port.parse().ok().filter(|port| *port > 0)),
        None => (text, Some(DEFAULT_PORT)),
    };
    let Some(port) = port.filter(|_| is_name(host)) else { bail!("{text:?} is not an address: {FORMS}") };
    let found = (host, port).to_socket_addrs().with_context(|| format!("no address is known for {host:?}; {FORMS}"))?;
    Ok(found.collect())
}

/// Not what the resolver would take for a number, such as 10.7 for 10.0.0.7.
fn is_name(host: &str) -> bool {
    let last = host.trim_end_matches('.').rsplit('.').next().unwrap_or_default();
    let is_number = last.starts_with("0x") || last.bytes().all(|byte| byte.is_ascii_digit());
    !is_number && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_may_be_left_out() {
        for (text, address) in [
            ("10.0.0.7:80", "10.0.0.7:80"),
            ("10.0.0.7", "10.0.0.7:7660"),
            ("2001:db8::7", "[2001:db8::7]:7660"),
            ("[2001:db8::7]", "[2001:db8::7]:7660"),
            ("[2001:db8::7]:80", "[2001:db8::7]:80"),
        ] {
            assert_eq!(resolve(text).unwrap(), address.parse().unwrap(), "{text}");
        }
    }

    #[test]
    fn a_name_becomes_an_address() {
        for (text, port) in [("localhost", DEFAULT_PORT), ("localhost:80", 80)] {
            let address = resolve(text).unwrap();
            assert!(address.ip().is_loopback() && address.port() == port, "{address}");
        }
    }

    #[test]
    fn what_is_neither_is_told_so() {
        for text in ["", ":80", "10.7", "10.0.0.700", "0x7f.1", "ws1:", "ws1:0", "ws1:http", "ws1:80:80", "ws 1", "10.0.0.7:99999"] {
            let error = resolve(text).unwrap_err().to_string();
            assert!(error.contains("10.0.0.7, ["), "{text}: {error}");
        }
    }
}
