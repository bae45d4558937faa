//! The server block by which CoreDNS forwards `clusterset.local` to the agents. Pure.
//!
//! A Corefile that CoreDNS refuses would end the cluster's DNS at its next restart. So only plain ones are edited.

use std::collections::BTreeMap;
use std::net::IpAddr;

/// The ConfigMap with the Corefile.
pub const MAIN: &str = "coredns";
/// AKS and k3s reset the Corefile, and import the keys of this ConfigMap that end in `.server`.
pub const CUSTOM: &str = "coredns-custom";
const MAIN_KEY: &str = "Corefile";
const CUSTOM_KEY: &str = "clustermesh.server";
const ZONE: &str = "clusterset.local";
const BEGIN: &str = "# BEGIN clustermesh";
const END: &str = "# END clustermesh\n";

/// The keys of a ConfigMap.
pub type Data = BTreeMap<String, String>;

/// A new value for a key of a ConfigMap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Edit {
    /// [`MAIN`] or [`CUSTOM`].
    pub config_map: &'static str,
    /// The key.
    pub key: &'static str,
    /// Its value.
    pub text: String,
}

/// Why the controller does not edit a Corefile.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unfit {
    /// The cluster has another DNS server.
    #[error("kube-system has no ConfigMap coredns with a Corefile")]
    Missing,
    /// Another block could clash with the listeners or zones that these define.
    #[error("the Corefile uses `{0}`")]
    Directive(&'static str),
    /// The port of the listener is unknown.
    #[error("the Corefile has no server block for the root zone")]
    NoRootZone,
}

/// Returns the edit that makes CoreDNS forward the zone to `resolver`; `None` if there is nothing to do.
///
/// If somebody else has configured the zone, the controller's block is removed: CoreDNS refuses a zone that is defined twice.
///
/// # Errors
/// The Corefile must be edited by hand.
pub fn edit(main: &Data, custom: &Data, resolver: IpAddr) -> Result<Option<Edit>, Unfit> {
    let corefile = main.get(MAIN_KEY).ok_or(Unfit::Missing)?;
    let (before, after) = around_own_block(corefile);
    let theirs = format!("{before}{after}");
    let imports: Vec<&str> = arguments(&theirs, "import").collect();
    let is_custom = |path: &&str| path.contains("custom/*.");
    let (config_map, key, held) = if imports.iter().any(|path| path.ends_with("custom/*.server")) {
        (CUSTOM, CUSTOM_KEY, custom.get(CUSTOM_KEY))
    } else {
        (MAIN, MAIN_KEY, Some(corefile))
    };
    let imported = custom.iter().filter(|(key, _)| *key != CUSTOM_KEY);
    let texts = || imported.clone().map(|(_, text)| text).chain([&theirs]);
    let has_zone = texts().any(|text| lines(text).any(|line| line.contains(ZONE)));
    let block = if has_zone {
        String::new()
    } else if texts().any(|text| arguments(text, "bind").next().is_some()) {
        return Err(Unfit::Directive("bind"));
    } else if !imports.iter().all(is_custom) {
        return Err(Unfit::Directive("import"));
    } else {
        let port = root_port(&theirs).ok_or(Unfit::NoRootZone)?;
        format!(
            "{BEGIN}: the controller keeps this block\n{ZONE}:{port} {{\n    errors\n    cache 5\n    forward . {resolver}\n}}\n{END}"
        )
    };
    let text = match config_map {
        CUSTOM => block,
        _ if block.is_empty() || before.ends_with('\n') || before.is_empty() => {
            format!("{before}{block}{after}")
        }
        _ => format!("{before}\n{block}{after}"),
    };
    let is_new = held.map_or("", String::as_str) != text;
    Ok(is_new.then_some(Edit {
        config_map,
        key,
        text,
    }))
}

/// The text before the controller's block, and after it.
pub fn around_own_block(text: &str) -> (&str, &str) {
    let parts = text.split_once(BEGIN).and_then(|(before, rest)| {
        let (_, after) = rest.split_once(END.trim_end())?;
        Some((before, after.trim_prefix('\n')))
    });
    parts.unwrap_or((text, ""))
}

/// Without comments.
fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter_map(|line| line.split('#').next())
}

/// The first argument of each use of a directive.
fn arguments<'a>(text: &'a str, directive: &'a str) -> impl Iterator<Item = &'a str> {
    lines(text).filter_map(move |line| {
        let mut words = line.split_whitespace();
        words.find(|word| *word == directive).and(words.next())
    })
}

fn root_port(text: &str) -> Option<u16> {
    lines(text).find_map(|line| {
        let zone = line.split_whitespace().next()?.trim_end_matches('{');
        match zone.trim_prefix("dns://") {
            "." => Some(53),
            zone => zone.strip_prefix(".:")?.parse().ok(),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: &str = ".:53 {\n    errors\n    kubernetes cluster.local in-addr.arpa {\n       ttl 30\n    }\n    \
                         forward . /etc/resolv.conf # not clusterset.local\n    reload\n}";

    fn edited(corefile: &str, custom: &[(&str, &str)], last: u8) -> Result<Option<Edit>, Unfit> {
        let data = |pairs: &[(&str, &str)]| -> Data {
            let pairs = pairs.iter();
            pairs
                .map(|(key, text)| ((*key).to_owned(), (*text).to_owned()))
                .collect()
        };
        let resolver = IpAddr::from([10, 96, 0, last]);
        edit(&data(&[(MAIN_KEY, corefile)]), &data(custom), resolver)
    }

    fn text(corefile: &str, last: u8) -> String {
        edited(corefile, &[], last).unwrap().unwrap().text
    }

    #[test]
    fn the_block_is_added_once_and_follows_the_address() {
        let first = text(PLAIN, 9);
        assert!(first.starts_with(&format!("{PLAIN}\n# BEGIN")), "{first}");
        assert!(
            first.contains("\nclusterset.local:53 {\n")
                && first.contains("forward . 10.96.0.9\n}\n")
        );
        assert_eq!(edited(&first, &[], 9), Ok(None));
        let longer = format!("{first}example.org {{\n}}\n");
        assert_eq!(text(&longer, 8), longer.replace("10.96.0.9", "10.96.0.8"));
    }

    #[test]
    fn the_block_has_the_port_of_the_root_zone() {
        for (zone, port) in [(". {", 53), (".:1053{", 1053), ("dns://.:8053 {", 8053)] {
            let found = text(&PLAIN.replace(".:53 {", zone), 9);
            assert!(
                found.contains(&format!("clusterset.local:{port} ")),
                "{zone}"
            );
        }
    }

    #[test]
    fn a_zone_that_somebody_else_has_configured_is_theirs() {
        let theirs = "clusterset.local:53 {\n    forward . 10.1.0.1\n}\n";
        assert_eq!(edited(&format!("{theirs}{PLAIN}"), &[], 9), Ok(None));
        let both = format!("{}{theirs}", text(PLAIN, 9));
        assert_eq!(text(&both, 9), format!("{PLAIN}\n{theirs}"));
    }

    #[test]
    fn a_managed_corefile_gets_the_block_by_its_import() {
        let managed = format!("{PLAIN}\nimport /etc/coredns/custom/*.server\n");
        let edit = edited(&managed, &[], 9).unwrap().unwrap();
        assert_eq!((edit.config_map, edit.key), (CUSTOM, CUSTOM_KEY));
        let own = (CUSTOM_KEY, edit.text.as_str());
        assert_eq!(edited(&managed, &[own], 9), Ok(None));
        let theirs = ("mcs.server", "clusterset.local {\n}");
        assert_eq!(edited(&managed, &[theirs], 9), Ok(None));
        assert_eq!(
            edited(&managed, &[own, theirs], 9).unwrap().unwrap().text,
            ""
        );
    }

    #[test]
    fn corefiles_that_another_block_could_break_are_left_alone() {
        for (corefile, expected) in [
            (
                PLAIN.replace("errors", "bind 10.0.0.1"),
                Unfit::Directive("bind"),
            ),
            (
                format!("{PLAIN}\nimport zones/*"),
                Unfit::Directive("import"),
            ),
            (PLAIN.replace(".:53", "cluster.local"), Unfit::NoRootZone),
        ] {
            assert_eq!(edited(&corefile, &[], 9), Err(expected));
        }
    }
}
