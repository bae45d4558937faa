//! The normal form of a path. Rules match it and backends get it, so the two cannot disagree about `..` or escapes.

use std::borrow::Cow;
use std::fmt::Write as _;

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
    let rest = path.strip_prefix('/').ok_or(PathError::Relative)?;
    if !path.contains(['%', '\\']) && !path.contains("//") && !path.contains("/.") {
        return Ok(Cow::Borrowed(path));
    }
    let decoded = decode_unreserved(rest)?;
    let mut kept = Vec::new();
    let mut is_directory = false;
    for segment in decoded.split('/') {
        is_directory = matches!(segment, "" | "." | "..");
        if segment == ".." {
            kept.pop();
        } else if [".;", "..;", ".%3B", "..%3B"]
            .iter()
            .any(|dots| segment.starts_with(dots))
        {
            return Err(PathError::DotParameters);
        } else if !is_directory {
            kept.push(segment);
        }
    }
    if is_directory {
        kept.push("");
    }
    Ok(Cow::Owned(format!("/{}", kept.join("/"))))
}

fn decode_unreserved(text: &str) -> Result<String, PathError> {
    let mut decoded = String::with_capacity(text.len());
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match character {
            '\\' => return Err(PathError::Separator),
            '%' => {
                let mut digit = || characters.next()?.to_digit(16);
                let value = digit().zip(digit()).map(|(high, low)| high * 16 + low);
                match value.and_then(char::from_u32).ok_or(PathError::Escape)? {
                    '/' | '\\' | '\0' => return Err(PathError::Separator),
                    plain if plain.is_ascii_alphanumeric() || "-._~".contains(plain) => {
                        decoded.push(plain);
                    }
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
