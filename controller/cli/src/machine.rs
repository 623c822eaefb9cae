//! What this machine says about itself: its name and its address.

use std::net::IpAddr;

use anyhow::{Context, Result};
use mosix_wire::cluster::check_name;
use nix::ifaddrs::getifaddrs;

/// The host name without its domain, if it can be a member's name.
pub(crate) fn name() -> Result<String> {
    let host = nix::unistd::gethostname().context("this machine's name is unknown: give one with --name")?;
    let name = host.to_string_lossy().split('.').next().unwrap_or_default().to_ascii_lowercase();
    check_name(&name).context("the machine's own name cannot be used: give another one with --name")?;
    Ok(name)
}

/// The address of the interface with the default route.
pub(crate) fn address() -> Result<IpAddr> {
    let routes = std::fs::read_to_string("/proc/net/route").unwrap_or_default();
    let interfaces = getifaddrs().context("cannot read this machine's addresses: give one with --address")?;
    let addresses = interfaces.filter_map(|one| {
        let ip = one.address?.as_sockaddr_in()?.ip();
        Some((one.interface_name, IpAddr::from(ip)))
    });
    choose(&routes, &addresses.collect::<Vec<_>>())
        .context("cannot determine the address at which other nodes reach this machine (`ip addr` lists them): give it with --address")
}

/// `routes` is `/proc/net/route`. Without a default route, the only address that others can reach.
fn choose(routes: &str, addresses: &[(String, IpAddr)]) -> Option<IpAddr> {
    let default = routes.lines().skip(1).filter_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let (interface, destination, metric, mask) = (fields.first()?, fields.get(1)?, fields.get(6)?, fields.get(7)?);
        (*destination == "00000000" && *mask == "00000000").then_some((metric.parse::<u32>().ok()?, *interface))
    });
    if let Some((_, interface)) = default.min() {
        return addresses.iter().find(|(name, _)| name == interface).map(|(_, address)| *address);
    }
    let mut reachable = addresses.iter().map(|(_, address)| *address).filter(|address| !address.is_loopback());
    reachable.next().filter(|_| reachable.next().is_none())
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: &str = "Iface\tDestination\tGateway\tFlags\tRefCnt\tUse\tMetric\tMask\tMTU\tWindow\tIRTT\n";

    fn addresses(list: &[(&str, [u8; 4])]) -> Vec<(String, IpAddr)> {
        list.iter().map(|(name, ip)| ((*name).to_owned(), IpAddr::from(*ip))).collect()
    }

    #[test]
    fn the_best_default_route_counts() {
        let routes = format!(
            "{HEAD}wlan0\t00000000\t0100A8C0\t0003\t0\t0\t600\t00000000\t0\t0\t0\neth0\t00000000\t0100000A\t0003\t0\t0\t100\t00000000\t0\t0\t0\n\
             eth1\t0000000A\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0\n"
        );
        let all = addresses(&[("lo", [127, 0, 0, 1]), ("wlan0", [192, 168, 0, 7]), ("eth0", [10, 0, 0, 7]), ("eth1", [10, 1, 0, 7])]);
        assert_eq!(choose(&routes, &all), Some([10, 0, 0, 7].into()));
    }

    #[test]
    fn without_one_nothing_is_guessed() {
        let one = addresses(&[("lo", [127, 0, 0, 1]), ("eth0", [10, 0, 0, 7])]);
        let two = addresses(&[("eth0", [10, 0, 0, 7]), ("eth1", [10, 1, 0, 7])]);
        assert_eq!(choose(HEAD, &one), Some([10, 0, 0, 7].into()));
        assert_eq!((choose(HEAD, &two), choose("", &[])), (None, None));
    }
}
