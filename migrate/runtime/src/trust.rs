//! Links that the configuration declares trusted (`moving.trusted`): there the kernel may forward guest packets itself, unencrypted.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use anyhow::{Result, bail};
use mosix_api::stored::cluster::Member;
use mosix_config::Trusted;
use mosix_network::Trust;
use mosix_wire::cluster::Identity;

/// The trusted links by member name, with the member's address and what is known of the link.
#[derive(Debug, Default)]
pub struct Links {
    trusted: Vec<Trusted>,
    by_member: RefCell<BTreeMap<String, (IpAddr, Arc<Trust>)>>,
}

impl Links {
    pub(crate) fn new(trusted: &[Trusted], identity: &Identity) -> Result<Self> {
        for trusted in trusted {
            if let Trusted::Member(name) = trusted
                && identity.members().get(name).is_none()
            {
                bail!("moving.trusted: {name:?} is neither a member nor a network like 10.0.0.0/24");
            }
        }
        let links = Self { trusted: trusted.to_vec(), by_member: RefCell::default() };
        links.follow(identity);
        Ok(links)
    }

    /// Adapts to a new list of members. Links to remaining members are kept.
    pub fn follow(&self, identity: &Identity) {
        let members = identity.members();
        let Some(own) = members.get(identity.name()).map(|own| own.address.ip()) else { return };
        let is_trusted = |member: &Member| {
            self.trusted.iter().any(|trusted| match trusted {
                Trusted::Network(network) => network.contains(&own) && network.contains(&member.address.ip()),
                Trusted::Member(name) => *name == member.name,
            })
        };
        let mut links = self.by_member.borrow_mut();
        let before = std::mem::take(&mut *links);
        for member in members.iter().filter(|member| member.name != identity.name() && is_trusted(member)) {
            let address = member.address.ip();
            let known = before.get(&member.name).filter(|(known, _)| *known == address).map(|(_, trust)| trust.clone());
            links.insert(member.name.clone(), (address, known.unwrap_or_else(|| Arc::new(Trust::in_way_to(address)))));
        }
    }

    /// The link to a member; by default it is not trusted.
    pub fn to(&self, member: &str) -> Arc<Trust> {
        self.by_member.borrow().get(member).map(|(_, trust)| trust.clone()).unwrap_or_default()
    }

    /// All links on which guest traffic may be unencrypted.
    pub fn all(&self) -> Vec<(String, Arc<Trust>)> {
        self.by_member.borrow().iter().map(|(name, (_, trust))| (name.clone(), trust.clone())).collect()
    }
}
