//! Pure: AWS Signature Version 4, for a POST without a query.

use jiff::Timestamp;
use ring::hmac;

use super::keys::Keys;
use crate::driver::sha256;
use crate::http::Request;

/// Adds the date, the session token and the signature of all headers.
pub(super) fn sign<'a>(
    request: Request<'a>,
    keys: &Keys,
    region: &str,
    service: &str,
    unix_seconds: u64,
) -> Request<'a> {
    let time = timestamp(unix_seconds);
    let mut request = request.header("x-amz-date", &time);
    if let Some(token) = &keys.session_token {
        request = request.header("x-amz-security-token", token);
    }
    let mut headers: Vec<_> = request
        .headers
        .iter()
        .map(|(name, value)| (*name, value.as_str()))
        .collect();
    headers.push(("host", &request.endpoint.authority));
    headers.sort_unstable();
    let lines: String = headers
        .iter()
        .map(|(name, value)| format!("{name}:{value}\n"))
        .collect();
    let names = headers
        .iter()
        .map(|(name, _)| *name)
        .collect::<Vec<_>>()
        .join(";");
    let canonical = format!(
        "POST\n{}{}\n\n{lines}\n{names}\n{}",
        request.endpoint.path,
        request.target,
        sha256(&request.body)
    );
    let date = time.split('T').next().unwrap_or_default();
    let scope = format!("{date}/{region}/{service}/aws4_request");
    let signed = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", sha256(&canonical));
    let steps = [date, region, service, "aws4_request", &signed];
    let signature = steps
        .iter()
        .fold(format!("AWS4{}", keys.secret).into_bytes(), |key, step| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), step.as_bytes())
                .as_ref()
                .to_vec()
        });
    let value = format!(
        "AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={names}, Signature={}",
        keys.id,
        hex::encode(signature)
    );
    request.header("authorization", value)
}

/// As in `20150830T123600Z`.
fn timestamp(unix_seconds: u64) -> String {
    let seconds = i64::try_from(unix_seconds).unwrap_or(i64::MAX);
    let time = Timestamp::from_second(seconds).unwrap_or(Timestamp::MAX);
    time.strftime("%Y%m%dT%H%M%SZ").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::{Endpoint, FORM};

    /// The case `post-x-www-form-urlencoded` of AWS's test suite, with its example keys.
    #[test]
    fn the_signature_is_the_one_that_aws_publishes() {
        let endpoint = Endpoint::remote("https://example.amazonaws.com").unwrap();
        let request =
            Request::new(http::Method::POST, &endpoint, "/").body(FORM, "Param1=value1".into());
        let keys = Keys {
            id: "AKIDEXAMPLE".into(),
            secret: "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY".into(),
            session_token: None,
        };
        let signed = sign(request, &keys, "us-east-1", "service", 1_440_938_160);
        assert_eq!(
            signed.headers.last().unwrap().1,
            "AWS4-HMAC-SHA256 Credential=AKIDEXAMPLE/20150830/us-east-1/service/aws4_request, \
             SignedHeaders=content-type;host;x-amz-date, \
             Signature=ff11897932ad3f4e8b18135d722051e5ac45fc38421b1da7b9d196a0fe09473a"
        );
    }

    #[test]
    fn dates_know_leap_years() {
        assert_eq!(timestamp(1_709_251_199), "20240229T235959Z");
        assert_eq!(timestamp(4_107_542_400), "21000301T000000Z");
    }
}
