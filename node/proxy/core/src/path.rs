//! The normal form of a path, which rules match, and the other ways in which a backend may read it.

use std::borrow::Cow;
use std::fmt::Write as _;

/// Limits of [`readings`]: their number, and their length together. They bound the lookups for one request.
const READINGS_MAX: usize = 64;
const READINGS_BYTES_MAX: usize = 128 << 10;
/// The reserved characters that a path may have with or without an escape.
const RESERVED: &str = "!$&'()*+,;=:@";

/// Why a path has no normal form.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PathError {
    /// It is no absolute path.
    #[error("the path must begin with a slash")]
    Relative,
    /// `%` without two hexadecimal digits.
    #[error("the path has an incomplete percent escape")]
    Escape,
    /// Some backends take these for separators, and others do not.
    #[error("the path has an encoded slash, a backslash or a NUL byte")]
    Separator,
    /// Servlet containers read `..;x` as `..`.
    #[error("the path has a dot segment with parameters")]
    DotParameters,
}

/// Decodes unreserved characters, merges slashes, and resolves `.` and `..` (RFC 3986, 6.2.2).
///
/// # Errors
/// Backends would read the path in different ways.
pub fn normalise(path: &str) -> Result<Cow<'_, str>, PathError> {
    normal_form(path, false)
}

/// The same, but encoded slashes and backslashes stay. Only [`readings`] can tell whether a backend may get such a path.
///
/// # Errors
/// The path has no normal form.
pub fn normalise_leniently(path: &str) -> Result<Cow<'_, str>, PathError> {
    normal_form(path, true)
}

/// Whether every backend reads the path as it is.
#[must_use]
pub fn is_plain(path: &str) -> bool {
    let mut follows_slash = false;
    path.bytes().all(|byte| {
        let begins_segment = std::mem::replace(&mut follows_slash, byte == b'/');
        match byte {
            b'%' | b'\\' | b';' => false,
            b'/' | b'.' => !begins_segment,
            _ => byte.is_ascii(),
        }
    })
}

/// The normal form for a backend that decodes and merges slashes. `None` if the path has neither `%2F` nor `//`, or is ambiguous in other ways.
#[must_use]
pub fn with_plain_slashes(path: &str) -> Option<String> {
    if !["%2F", "%2f", "//"].iter().any(|of| path.contains(of)) {
        return None;
    }
    let decoded = decode(path, |of| of == '/');
    let plain = normalise(&decoded).ok()?.into_owned();
    readings(path)?
        .iter()
        .all(|of| !has_dots(of))
        .then_some(plain)
}

/// Whether a segment is `.` or `..`.
#[must_use]
pub fn has_dots(path: &str) -> bool {
    path.split('/').any(|segment| matches!(segment, "." | ".."))
}

/// The path, and all that servers may make of it. They differ in their steps, and in the order of those. `None` if there are too many.
#[must_use]
pub fn readings(path: &str) -> Option<Vec<String>> {
    let (mut all, mut bytes, mut next) = (vec![path.to_owned()], path.len(), 0);
    while let Some(known) = all.get(next) {
        let without_parameters = known
            .split('/')
            .map(|of| of.split(';').next().unwrap_or_default());
        let steps = [
            decode(known, is_unreserved),
            decode(known, |of| is_unreserved(of) || RESERVED.contains(of)),
            decode(known, |of| of == '/'),
            decode(known, |of| of == '%'),
            decode(known, |of| of == '\\').replace('\\', "/"),
            known.replace('\\', "/"),
            Vec::from_iter(without_parameters).join("/"),
            merge_slashes(known),
            resolve_dots(known),
        ];
        for reading in steps {
            if !all.contains(&reading) {
                bytes += reading.len();
                all.push(reading);
            }
        }
        if all.len() > READINGS_MAX || bytes > READINGS_BYTES_MAX {
            return None;
        }
        next += 1;
    }
    Some(all)
}

fn is_unreserved(character: char) -> bool {
    character.is_ascii_alphanumeric() || "-._~".contains(character)
}

/// Decodes some escapes. The others, and bytes beyond ASCII, become escapes in upper case, as rules have them.
fn decode(path: &str, is_decoded: fn(char) -> bool) -> String {
    let (mut decoded, mut rest) = (String::with_capacity(path.len()), path.as_bytes());
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    while let [first, after @ ..] = rest {
        rest = after;
        let (mut character, mut is_literal) = (char::from(*first), first.is_ascii());
        if let (b'%', [high, low, later @ ..]) = (*first, after)
            && let Some(value) = digit(high)
                .zip(digit(low))
                .and_then(|(high, low)| char::from_u32(high * 16 + low))
        {
            (character, is_literal, rest) = (value, is_decoded(value), later);
        }
        match is_literal {
            true => decoded.push(character),
            false => _ = write!(decoded, "%{:02X}", u32::from(character)),
        }
    }
    decoded
}

fn merge_slashes(path: &str) -> String {
    let mut last = ' ';
    path.chars()
        .filter(|of| std::mem::replace(&mut last, *of) != '/' || *of != '/')
        .collect()
}

/// RFC 3986, 5.2.4.
fn resolve_dots(path: &str) -> String {
    let mut kept = Vec::new();
    for segment in path.split('/').skip(1) {
        match segment {
            "." => {}
            ".." => _ = kept.pop(),
            _ => kept.push(segment),
        }
    }
    kept.extend((path.ends_with("/.") || path.ends_with("/..")).then_some(""));
    format!("/{}", kept.join("/"))
}

fn normal_form(path: &str, keeps_separators: bool) -> Result<Cow<'_, str>, PathError> {
    path.strip_prefix('/').ok_or(PathError::Relative)?;
    if is_plain(path) {
        return Ok(Cow::Borrowed(path));
    }
    let decoded = decode_unreserved(path, keeps_separators)?;
    if ["/.;", "/..;", "/.%3B", "/..%3B"]
        .iter()
        .any(|dots| decoded.contains(dots))
    {
        return Err(PathError::DotParameters);
    }
    Ok(Cow::Owned(resolve_dots(&merge_slashes(&decoded))))
}

fn decode_unreserved(text: &str, keeps_separators: bool) -> Result<String, PathError> {
    let mut decoded = String::with_capacity(text.len());
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match character {
            '\\' if !keeps_separators => return Err(PathError::Separator),
            '%' => {
                let mut digit = || characters.next()?.to_digit(16);
                let value = digit().zip(digit()).map(|(high, low)| high * 16 + low);
                match value.and_then(char::from_u32).ok_or(PathError::Escape)? {
                    '\0' => return Err(PathError::Separator),
                    '/' | '\\' if !keeps_separators => return Err(PathError::Separator),
                    plain if is_unreserved(plain) => decoded.push(plain),
                    other => _ = write!(decoded, "%{:02X}", u32::from(other)),
                }
            }
            _ => decoded.push(character),
        }
    }
    Ok(decoded)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn examples() {
        for (path, normal) in [
            ("/", Ok("/")),
            ("/orders/7", Ok("/orders/7")),
            ("/orders/../admin", Ok("/admin")),
            ("/orders/%2e%2E/admin", Ok("/admin")),
            ("/../..", Ok("/")),
            ("//a///b/./", Ok("/a/b/")),
            ("/a/b/..", Ok("/a/")),
            ("/.well-known/%61%3f%252e", Ok("/.well-known/a%3F%252e")),
            ("/orders/..%2fadmin", Err(PathError::Separator)),
            ("/orders/..\\admin", Err(PathError::Separator)),
            ("/orders/..;/admin", Err(PathError::DotParameters)),
            ("/%%32e", Err(PathError::Escape)),
            ("orders", Err(PathError::Relative)),
        ] {
            assert_eq!(normalise(path), normal.map(Cow::Borrowed), "{path}");
        }
    }

    proptest! {
        #[test]
        fn a_plain_path_is_ascii_without_escapes_parameters_or_odd_segments(path in r"[/.aaa%;\\ä]{0,5}") {
            let is_odd = ["%", "\\", ";", "//", "/."].iter().any(|of| path.contains(of));
            prop_assert_eq!(is_plain(&path), path.is_ascii() && !is_odd);
        }

        #[test]
        fn the_normal_form_is_final_and_has_no_dot_segments(path in "/([/.a;]|%2e|%2E|%25|%61|%2|%){0,12}") {
            if let Ok(normal) = normalise(&path) {
                prop_assert_eq!(normalise(&normal), Ok(normal.clone()));
                let plain = normal.replace("%2E", ".").replace("%2e", ".");
                prop_assert!(plain.split('/').all(|segment| segment != "." && segment != ".."));
                prop_assert!(!normal.contains("//"));
            }
        }
    }
}
