//! Addresses of this replica for clients that go on with the member list. Many clients of etcd use no other address.

use std::net::SocketAddr;

use clustermesh_api::etcd::rpc::Member;
use clustermesh_process::tls::public_name;

use crate::config::Config;

/// The addresses of this replica for clients that have reached it already.
#[derive(Debug, Clone)]
pub struct OwnUrls {
    /// The configuration says them: they stand in the list, and nothing is added.
    is_configured: bool,
    clear: Option<SocketAddr>,
    tls: String,
}

impl OwnUrls {
    /// As the configuration has them.
    #[must_use]
    pub fn of(config: &Config) -> Self {
        let name = public_name(config.server_tls_paths()).ok().flatten();
        Self {
            is_configured: !config.own_client_urls().is_empty(),
            clear: config.listen_client_clear,
            tls: format!(
                "https://{}:{}",
                name.as_deref().unwrap_or("localhost"),
                config.listen_client.port()
            ),
        }
    }

    /// Makes the member with this id one that the caller can reach: in clear if that is how it came.
    pub fn fill(&self, own: u64, in_clear: bool, members: &mut [Member]) {
        let Some(own) = members.iter_mut().find(|member| member.id == own) else {
            return;
        };
        if self.is_configured {
            return;
        }
        match self.clear {
            Some(address) if in_clear => own.client_ur_ls = vec![format!("http://{address}")],
            _ if own.client_ur_ls.is_empty() => own.client_ur_ls = vec![self.tls.clone()],
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_finds_the_replica_the_way_it_came() {
        let member = |id, urls: &[&str]| Member {
            id,
            client_ur_ls: urls.iter().map(ToString::to_string).collect(),
            ..Member::default()
        };
        let urls = |is_configured| OwnUrls {
            is_configured,
            clear: Some(([127, 0, 0, 1], 2_378).into()),
            tls: "https://s1:2379".to_owned(),
        };
        let listed = |is_configured, in_clear, held: &[&str]| {
            let mut members = [member(1, &["https://other:2379"]), member(7, held)];
            urls(is_configured).fill(7, in_clear, &mut members);
            assert_eq!(members[0], member(1, &["https://other:2379"]));
            members[1].client_ur_ls.join(" ")
        };
        let held = &["https://192.0.2.1:2379"][..];
        assert_eq!(listed(false, false, &[]), "https://s1:2379");
        assert_eq!(listed(false, true, &[]), "http://127.0.0.1:2378");
        assert_eq!(listed(false, false, held), held[0]);
        assert_eq!(listed(false, true, held), "http://127.0.0.1:2378");
        assert_eq!(listed(true, true, held), held[0]);
    }
}
