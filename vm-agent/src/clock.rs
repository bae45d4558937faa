//! Detects a wrong clock. It keeps a machine out, because certificates are not valid yet, or no longer.

use std::time::SystemTime;

use clustermesh_api::records::Timestamp;
use clustermesh_process::clock::unix_seconds;

/// Advice that helps in every case.
pub const REMEDY: &str = "set the clock (`timedatectl set-ntp true`, or `date -s`)";
const DAY_S: i64 = 24 * 3_600;

/// Seconds since 1970 by this machine.
pub fn now_unix_s() -> i64 {
    unix_seconds(SystemTime::now())
}

/// The time for a person.
pub fn date(unix_s: i64) -> String {
    Timestamp::from_unix_ms(unix_s.saturating_mul(1_000)).0
}

/// Why a new certificate is not valid by this machine's clock; `None` if it is. `server_unix_s` is 0 if the server does
/// not send its time.
pub fn fault((from, until): (i64, i64), now_unix_s: i64, server_unix_s: i64) -> Option<String> {
    if (from..=until).contains(&now_unix_s) {
        return None;
    }
    let server = match server_unix_s {
        0 => String::new(),
        server => format!(
            ", the server's {}: {} apart",
            date(server),
            difference(now_unix_s, server)
        ),
    };
    Some(format!(
        "this machine's clock says {}{server}. Its certificate is valid from {} to {}",
        date(now_unix_s),
        date(from),
        date(until)
    ))
}

fn difference(one: i64, other: i64) -> String {
    match one.abs_diff(other) / DAY_S.unsigned_abs() {
        0 => format!("{} min", one.abs_diff(other) / 60),
        days => format!("{days} days"),
    }
}

/// Whether the text of a failed connection may be about a clock.
pub fn is_about_time(error: &str) -> bool {
    let error = error.to_lowercase();
    ["certificate expired", "not valid yet", "notvalidyet"]
        .iter()
        .any(|sign| error.contains(sign))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_is_a_year_off_is_named_with_both_times() {
        let (now, year) = (1_800_000_000, 365 * DAY_S);
        let validity = (now - 3_600, now + DAY_S);
        assert_eq!(fault(validity, now, now), None);
        for wrong in [now - year, now + year] {
            let text = fault(validity, wrong, now).unwrap();
            assert!(
                text.contains("365 days apart") && text.contains(&date(wrong)),
                "{text}"
            );
        }
        // A server that does not say its time.
        let text = fault(validity, now - 7_200, 0).unwrap();
        assert!(!text.contains("apart"), "{text}");
        assert_eq!(difference(0, 7_200), "120 min");
    }

    #[test]
    fn errors_of_tls_about_time_are_known() {
        for text in [
            "invalid peer certificate: certificate expired: verification time 1 (UNIX)",
            "invalid peer certificate: certificate not valid yet: verification time 1",
            "invalid peer certificate: NotValidYet",
        ] {
            assert!(is_about_time(text), "{text}");
        }
        assert!(!is_about_time("connection refused"));
    }
}
