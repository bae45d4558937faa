//! Chooses the spelling of a path that the backend gets.
//!
//! The normal form selects the rule. The backend gets the client's own spelling, or else the normal form, if no reading of it gets
//! around another rule. A path without such a spelling is refused.

use std::sync::Arc;

use http::Request;

use super::Rule;
use super::filters::Matched;
use crate::head::{self, Malformed};
use crate::path::{self, PathError};

type Selected<'a> = Option<(&'a Arc<Rule>, Matched<'a>)>;

/// Returns the rule, and leaves the backend's spelling in the request. `find` matches the request as if it had another path.
pub(super) fn select<'a, B>(
    request: &mut Request<B>,
    is_strict: bool,
    find: impl Fn(&Request<B>, &str) -> Selected<'a>,
) -> Result<Selected<'a>, Malformed> {
    if path::is_plain(request.uri().path()) && request.uri().path().starts_with('/') {
        return Ok(find(request, request.uri().path()));
    }
    if is_strict || !request.uri().path().starts_with('/') {
        head::normalise_path(request)?;
    }
    let uri = request.uri().clone();
    if uri.path() == "*" {
        return Ok(find(request, "*"));
    }
    let normal = path::normalise_leniently(uri.path())?;
    let Some((rule, matched)) = find(request, &normal) else {
        return Ok(None);
    };
    // An authentication service has rules for paths, too, and nobody here knows them. It is asked about each reading of slashes.
    let is_judged_elsewhere = rule.access.as_ref().is_some_and(|of| of.external.is_some());
    let needs_normal = is_judged_elsewhere && path::with_plain_slashes(uri.path()).is_none();
    if needs_normal {
        path::normalise(uri.path())?;
    }
    let is_safe = |spelling: &&str| {
        let Some(readings) = path::readings(spelling) else {
            return false;
        };
        // With dot segments a request can also reach paths of this backend that no rule leads to.
        let climbs = readings.iter().any(|of| path::has_dots(of));
        !(climbs && rule.rewrites_path)
            && readings.iter().all(|reading| match find(request, reading) {
                Some((other, _)) => {
                    Arc::ptr_eq(rule, other) || (!climbs && rule.checks_all_of(other))
                }
                None => !climbs,
            })
    };
    let own = (!needs_normal && !rule.rewrites_path).then(|| uri.path());
    let spelling = own
        .into_iter()
        .chain([&*normal])
        .find(is_safe)
        .ok_or(PathError::Separator)?;
    *request.uri_mut() = head::with_path(&uri, spelling)?;
    Ok(Some((rule, matched)))
}
