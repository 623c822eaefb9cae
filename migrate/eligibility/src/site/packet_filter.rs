//! Finds the directions in which this node's packet filter can drop TCP or UDP packets. The packets of guests are steered past it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use antidote::Mutex;

/// Maximum age of a listing that is used again.
const MAX_AGE: Duration = Duration::from_secs(5);

/// Rules with these words concern no connection of a guest. ufw and firewalld have them even if they allow all output.
const HARMLESS: [&str; 7] =
    ["ct state invalid", "--ctstate INVALID -j", "-p icmp", "rt type 0", "--rt-type 0", "xt match \"rt\"", "ip6 daddr { ::/96,"];

/// What the rules of nftables and iptables can do.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PacketFilter {
    /// They can drop packets for local sockets.
    pub drops_incoming: bool,
    /// They can drop packets from local sockets.
    pub drops_outgoing: bool,
}

impl PacketFilter {
    /// Lists the rules with those of the usual programs that are installed. Blocks for some ms.
    #[must_use]
    pub fn read() -> Self {
        let mut chains = Chains::default();
        let has_legacy = |name| std::fs::read(format!("/proc/net/{name}_tables_names")).is_ok_and(|tables| !tables.is_empty());
        let of_nft = listing(&["nft", "--stateless", "list", "ruleset"]);
        chains.add_nftables(of_nft.as_deref().unwrap_or_default());
        for family in ["ip", "ip6"] {
            let legacy = has_legacy(family).then(|| listing(&[&format!("{family}tables-legacy-save")]));
            let usual = (of_nft.is_none() || legacy == Some(None)).then(|| listing(&[&format!("{family}tables-save")]));
            [legacy, usual].iter().flatten().flatten().for_each(|rules| chains.add_iptables(rules));
        }
        chains.filter()
    }

    /// The same for frequent callers, who share a listing for some seconds.
    #[must_use]
    pub fn recent() -> Self {
        static LISTED: Mutex<Option<(Instant, PacketFilter)>> = Mutex::new(None);
        let mut listed = LISTED.lock();
        listed.take_if(|(at, _)| at.elapsed() >= MAX_AGE);
        listed.get_or_insert_with(|| (Instant::now(), Self::read())).1
    }
}

/// `None`: the program is not installed, or the kernel lacks its tables.
fn listing(words: &[&str]) -> Option<String> {
    let (program, arguments) = words.split_first()?;
    let path = "/usr/local/sbin:/usr/sbin:/sbin:/usr/bin";
    match Command::new(program).args(arguments).env("PATH", path).stdin(Stdio::null()).output() {
        Ok(output) => output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned()),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        // Rules that cannot be listed may drop everything. Both parsers understand this text.
        Err(_) => Some("hook output policy drop\n:OUTPUT DROP".to_owned()),
    }
}

#[derive(Default)]
struct Chain {
    hooks: BTreeSet<String>,
    drops: bool,
    jumps: BTreeSet<String>,
}

/// Chains and verdict maps by name. Those of different tables are merged, which can only add drops.
#[derive(Default)]
struct Chains(BTreeMap<String, Chain>);

impl Chains {
    fn add_nftables(&mut self, listing: &str) {
        let mut current = "";
        for line in rules(listing) {
            let rule = line.split(" comment \"").next().unwrap_or_default();
            let words: Vec<&str> = rule.split([' ', '\t', ';', ',', '"']).filter(|word| !word.is_empty()).collect();
            if let ["chain" | "map" | "set", name, "{"] = words[..] {
                current = name;
                continue;
            }
            let chain = self.0.entry(current.to_owned()).or_default();
            let after = |keys: &'static [&str]| words.windows(2).filter(move |pair| keys.contains(&pair[0])).map(|pair| pair[1]);
            chain.drops |= words.iter().any(|word| is_drop(word));
            chain.hooks.extend(after(&["hook"]).map(str::to_owned));
            chain.jumps.extend(after(&["jump", "goto", "vmap"]).map(|name| name.trim_start_matches('@').to_owned()));
        }
    }

    fn add_iptables(&mut self, listing: &str) {
        for line in rules(listing) {
            let words: Vec<&str> = line.split(' ').collect();
            let (name, target) = match words[..] {
                ["-A", name, ..] => (name, words.windows(2).rfind(|pair| ["-j", "-g"].contains(&pair[0])).map_or("", |pair| pair[1])),
                [name, policy, ..] if name.starts_with(':') => (&name[1..], policy),
                _ => continue,
            };
            let chain = self.0.entry(name.to_owned()).or_default();
            chain.drops |= is_drop(target);
            chain.hooks.insert(name.to_lowercase());
            chain.jumps.insert(target.to_owned());
        }
    }

    fn filter(&self) -> PacketFilter {
        PacketFilter {
            drops_incoming: self.drop_at(&["ingress", "prerouting", "input"]),
            drops_outgoing: self.drop_at(&["output", "postrouting"]),
        }
    }

    fn drop_at(&self, hooks: &[&str]) -> bool {
        let mut unvisited: Vec<&Chain> = self.0.values().filter(|chain| hooks.iter().any(|hook| chain.hooks.contains(*hook))).collect();
        let mut seen = BTreeSet::new();
        while let Some(chain) = unvisited.pop() {
            if chain.drops {
                return true;
            }
            unvisited.extend(chain.jumps.iter().filter(|name| seen.insert(*name)).filter_map(|name| self.0.get(name)));
        }
        false
    }
}

fn rules(listing: &str) -> impl Iterator<Item = &str> {
    listing.lines().filter(|line| line.contains('!') || !HARMLESS.iter().any(|words| line.contains(&format!("{words} "))))
}

fn is_drop(verdict: &str) -> bool {
    ["drop", "reject", "queue", "DROP", "REJECT", "NFQUEUE"].contains(&verdict)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn directions(add: fn(&mut Chains, &str), listing: &str) -> [bool; 2] {
        let mut chains = Chains::default();
        add(&mut chains, listing);
        [chains.filter().drops_incoming, chains.filter().drops_outgoing]
    }

    #[test]
    fn a_drop_counts_for_the_hooks_that_reach_it() {
        let with = |hook, rule| {
            let rest = "chain deny {\n tcp dport 25 reject\n}\nmap ports {\n elements = { 25 : goto deny }\n}";
            directions(
                Chains::add_nftables,
                &format!("chain base {{\n type filter hook {hook} priority 0; policy accept;\n {rule}\n}}\n{rest}"),
            )
        };
        assert_eq!(with("input", "jump deny"), [true, false]);
        assert_eq!(with("output", "tcp dport vmap @ports"), [false, true]);
        assert_eq!(with("output", "ct state invalid,new drop"), [false, true]);
        for (hook, rule) in [("forward", "drop"), ("output", "ct state invalid drop"), ("input", "accept comment \"never drop\"")] {
            assert_eq!(with(hook, rule), [false, false], "{rule}");
        }
    }

    #[test]
    fn iptables_has_policies_and_chains() {
        let rules = ":INPUT DROP [0:0]\n:OUTPUT ACCEPT [0:0]\n-A OUTPUT -j out\n-A out -m rt --rt-type 0 -j DROP\n";
        assert_eq!(directions(Chains::add_iptables, rules), [true, false]);
        assert_eq!(directions(Chains::add_iptables, &format!("{rules}-A out ! -p icmp -j REJECT")), [true, true]);
    }
}
