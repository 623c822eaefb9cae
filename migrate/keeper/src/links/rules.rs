//! Decides which jobs belong together, without I/O.

use super::Examination;

impl Examination {
    /// The links of this job that would break if only the jobs of `company` were saved. The company includes this job.
    pub fn broken_links(&self, company: &[&Self]) -> Vec<String> {
        let mut broken = Vec::new();
        for end in &self.links.tcp {
            if !company.iter().flat_map(|job| &job.links.tcp).any(|other| end.is_peer_of(other)) {
                broken
                    .push(format!("process {} has a network connection from {} to {}, which would break", end.pid, end.local, end.remote));
            }
        }
        // A new pair of sockets has the credentials of one user.
        let of_user = || company.iter().filter(|job| job.layout.uid == self.layout.uid);
        for end in &self.links.unix {
            if !of_user().flat_map(|job| &job.links.unix).any(|other| end.is_peer_of(other)) {
                broken.push(format!("descriptor {} of process {} is a Unix socket whose connection would break", end.at.fd, end.at.pid));
            }
        }
        for partner in &self.links.partners {
            if !company.iter().any(|job| job.links.namespace == self.links.namespace && job.layout.pids.contains(&partner.pid)) {
                broken.push(format!("{}, and would not be saved with the job", partner.why));
            }
        }
        broken
    }

    /// Whether one of two jobs could go wrong if it ran without the other. Jobs of one user always could: one may poll for the other's PID.
    pub fn is_tied_to(&self, other: &Self) -> bool {
        let needs = |one: &Self, other: &Self| {
            one.layout.locks_file_of(&other.layout) || one.links.partners.iter().any(|partner| other.layout.pids.contains(&partner.pid))
        };
        let is_connected = self.links.tcp.iter().any(|end| other.links.tcp.iter().any(|other| end.is_peer_of(other)));
        self.layout.uid == other.layout.uid || is_connected || needs(self, other) || needs(other, self)
    }

    /// Whether two jobs were saved at the same moment.
    pub fn was_saved_with(&self, other: &Self) -> bool {
        self.links.batch.is_some() && self.links.batch == other.links.batch
    }

    /// Whether they also had the same PID namespace.
    pub fn shares_pids_with(&self, other: &Self) -> bool {
        self.was_saved_with(other) && self.links.namespace == other.links.namespace
    }

    /// Whether the job includes the interactive shell that has started it.
    pub fn has_shell(&self) -> bool {
        self.links.foreground.is_some()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn job(uid: u32, pid: i32, links: Value) -> Examination {
        let layout = json!({
            "uid": uid, "gid": uid, "pids": [pid], "memory_bytes": 0, "ends": [], "files": [], "has_network": false, "boot": "",
            "features": mosix_model::Features::default(), "archives": [], "leads_session": false,
        });
        serde_json::from_value(json!({ "layout": layout, "links": links })).unwrap()
    }

    fn tcp(local: u16, remote: u16, is_established: bool) -> Value {
        let [local, remote] = [local, remote].map(|port| format!("127.0.0.1:{port}"));
        json!({ "tcp": [{ "pid": 1, "inode": 1, "local": local, "remote": remote, "is_established": is_established }] })
    }

    #[test]
    fn a_connection_needs_both_ends_established_and_ties_their_jobs() {
        let (client, server, closing) = (job(1, 10, tcp(5, 6, true)), job(2, 20, tcp(6, 5, true)), job(2, 20, tcp(6, 5, false)));
        assert!(client.broken_links(&[&client, &server]).is_empty() && client.is_tied_to(&server));
        assert_eq!(client.broken_links(&[&client, &closing]).len(), 1);
        assert!(!client.is_tied_to(&job(2, 20, json!({}))) && client.is_tied_to(&job(1, 20, json!({}))));
    }

    #[test]
    fn a_partner_counts_only_in_its_own_pid_namespace() {
        let holder = job(1, 10, json!({ "partners": [{ "pid": 20, "why": "it waits" }] }));
        let (waiter, namesake) = (job(2, 20, json!({})), job(2, 20, json!({ "namespace": 7 })));
        assert!(holder.broken_links(&[&holder, &waiter]).is_empty() && waiter.is_tied_to(&holder));
        assert_eq!(holder.broken_links(&[&holder, &namesake]).len(), 1);
    }
}
