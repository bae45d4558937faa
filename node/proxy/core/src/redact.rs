//! The URL of a request as flows show it.

/// Longer URLs are cut.
pub const URL_BYTES_MAX: usize = 512;

/// Joins the parts of a URL. The values of the query and of path parameters become `*`, since any may be a credential.
#[must_use]
pub fn url(scheme: &str, host: &str, target: &str) -> String {
    let (path, query) = match target.split_once('?') {
        Some((path, query)) => (path, Some(query)),
        None => (target, None),
    };
    let host = host.rsplit('@').next().unwrap_or_default();
    let mut url = [scheme, "://", host].concat();
    for segment in path.split_inclusive('/') {
        match segment.split_once(';') {
            Some((name, rest)) => {
                url.extend([name, if rest.ends_with('/') { ";*/" } else { ";*" }])
            }
            None => url.push_str(segment),
        }
    }
    let mut separator = "?";
    for pair in query.into_iter().flat_map(|query| query.split('&')) {
        url.push_str(std::mem::replace(&mut separator, "&"));
        // A token may stand alone, and Base64 ends with `=`.
        match pair.trim_end_matches('=').split_once('=') {
            Some((name, _)) => url.extend([name, "=*"]),
            None => url.push('*'),
        }
    }
    url.truncate(url.floor_char_boundary(URL_BYTES_MAX));
    url
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_value_stays() {
        assert_eq!(url("http", "api:80", "/orders/7"), "http://api:80/orders/7");
        assert_eq!(
            url(
                "http",
                "me:secret@api",
                "/a;jsessionid=secret/b?token=secret&secret==&secret"
            ),
            "http://api/a;*/b?token=*&*&*"
        );
        assert!(url("http", "a", &"/ä".repeat(URL_BYTES_MAX)).len() <= URL_BYTES_MAX);
    }
}
