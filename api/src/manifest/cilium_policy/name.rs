//! Names in DNS, and patterns of them.

use serde::{Deserialize, Serialize};

use crate::records::json::null_is_default;

/// A name in DNS, or a pattern of names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CiliumName {
    /// The name.
    #[serde(
        default,
        deserialize_with = "null_is_default",
        skip_serializing_if = "String::is_empty"
    )]
    pub match_name: String,
    /// A pattern in which `*` stands for any part of a label. Stars alone match every name. `**.` at the beginning
    /// stands for one or more labels.
    #[serde(
        default,
        deserialize_with = "null_is_default",
        skip_serializing_if = "String::is_empty"
    )]
    pub match_pattern: String,
}

impl CiliumName {
    /// Whether a name matches. Upper case and a dot at its end do not matter.
    #[must_use]
    pub fn matches(&self, name: &str) -> bool {
        let plain = |text: &str| text.trim_end_matches('.').to_ascii_lowercase();
        if !self.match_name.is_empty() {
            return plain(&self.match_name) == name;
        }
        let pattern = plain(&self.match_pattern);
        let mut labels: Vec<&str> = name.split('.').collect();
        let after_stars = pattern.trim_start_matches('*');
        let has_two_stars = pattern.starts_with("**");
        let pattern = match after_stars.strip_prefix('.').filter(|_| has_two_stars) {
            _ if after_stars.is_empty() => return !pattern.is_empty(),
            None => pattern.as_str(),
            Some(rest) => {
                let more = labels.len().saturating_sub(rest.split('.').count());
                if more == 0 {
                    return false;
                }
                labels.drain(..more);
                rest
            }
        };
        !pattern.is_empty()
            && pattern.split('.').count() == labels.len()
            && pattern
                .split('.')
                .zip(labels)
                .all(|(pattern, label)| is_like(pattern.as_bytes(), label.as_bytes()))
    }
}

/// Whether a label matches a pattern, in which `*` stands for any bytes.
fn is_like(pattern: &[u8], label: &[u8]) -> bool {
    let (mut at, mut of) = (0, 0);
    // Place of the last star, and end of the bytes that it was last tried with.
    let mut star = None;
    while let Some(byte) = label.get(at) {
        match (pattern.get(of), star) {
            (Some(b'*'), _) => {
                star = Some((of, at));
                of += 1;
            }
            (Some(wanted), _) if wanted == byte => {
                at += 1;
                of += 1;
            }
            (_, Some((place, end))) => {
                star = Some((place, end + 1));
                at = end + 1;
                of = place + 1;
            }
            (_, None) => return false,
        }
    }
    let mut rest = pattern.iter().skip(of);
    rest.all(|byte| *byte == b'*')
}

#[cfg(test)]
mod tests {
    use super::CiliumName;

    #[test]
    fn stars_stand_for_parts_of_labels_and_two_for_whole_ones() {
        for (pattern, name, expected) in [
            ("*", "a.example.org", true),
            ("**", "a.example.org", true),
            ("**.", "a.example.org", true),
            ("***.org", "a.example.org", true),
            ("*.example.org", "a.example.org", true),
            ("*.example.org", "a.b.example.org", false),
            ("*.example.org", "example.org", false),
            ("**.example.org", "a.b.example.org", true),
            ("**.example.org", "a.example.org", true),
            ("**.example.org", "example.org", false),
            ("a*z.Example.org.", "abcz.example.org", true),
            ("a*z.example.org", "az.example.org", true),
            ("a*z.example.org", "azb.example.org", false),
            ("*a*a.org", "banana.org", true),
            ("*a*b.org", "banana.org", false),
            ("example.org", "exampleXorg", false),
        ] {
            let wanted = CiliumName {
                match_pattern: pattern.to_owned(),
                ..CiliumName::default()
            };
            assert_eq!(wanted.matches(name), expected, "{pattern} {name}");
        }
        let wanted = CiliumName {
            match_name: "Example.org.".to_owned(),
            ..CiliumName::default()
        };
        assert!(wanted.matches("example.org") && !wanted.matches("a.example.org"));
    }
}
