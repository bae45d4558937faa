//! Buffering, compression and HSTS.

use std::io::Read as _;

use http_body_util::StreamBody;

use super::*;

#[tokio::test]
async fn a_chunked_body_arrives_with_a_length_and_returns_compressed() {
    let gateway = Gateway::new();
    let settings = json!({"bufferRequests": true, "compression": {"types": ["text/plain"], "bytesMin": 10},
        "hsts": "max-age=9", "trustedProxies": ["127.0.0.1/32"], "forwardedHeaders": true});
    let listeners = json!([{"name": "http", "protocol": "HTTP", "port": 80}]);
    gateway.set("edge", json!({"Gateway": {"has_nginx_routing": true, "namespace": "shop", "name": "edge", "listeners": listeners, "settings": settings}}));
    let echo = |request: Request<Body>| async move {
        let status = match request.headers().contains_key("content-length") {
            true => StatusCode::OK,
            false => StatusCode::LENGTH_REQUIRED,
        };
        answer(
            status,
            request.into_body().collect().await.unwrap().to_bytes(),
        )
    };
    gateway.service("web", &[gateway.backend(None, echo).await]);
    gateway.route(json!({"access": {"bodyBytesMax": 200_000}}));
    for (bytes, coding, scheme, status, is_compressed) in [
        (1, "gzip", "http", 200, false),
        (20_000, "br, GZIP;q=0.5", "https", 200, true),
        (100, "gzip;q=0.0", "https", 200, false),
        (50_000, "gzip", "http", 413, false),
    ] {
        let chunks = [1_u8, 2, 3, 4, 5].map(|byte| vec![byte; bytes]);
        let frames = chunks
            .clone()
            .map(|of| Ok::<_, io::Error>(Frame::data(Bytes::from(of))));
        let request = Request::post("/")
            .header("host", "a")
            .header("accept-encoding", coding)
            .header("x-forwarded-proto", scheme);
        let request = request
            .body(StreamBody::new(futures_util::stream::iter(frames)).boxed_unsync())
            .unwrap();
        let (head, body) = gateway
            .connection
            .clone()
            .handle(request)
            .await
            .into_parts();
        assert_eq!(head.status.as_u16(), status);
        assert_eq!(
            head.headers.contains_key("strict-transport-security"),
            scheme == "https"
        );
        assert_eq!(head.headers.contains_key("content-encoding"), is_compressed);
        let mut body = body.collect().await.unwrap().to_bytes().to_vec();
        if is_compressed {
            let packed = std::mem::take(&mut body);
            flate2::read::GzDecoder::new(&packed[..])
                .read_to_end(&mut body)
                .unwrap();
        }
        assert!(status != 200 || body == chunks.concat());
    }
}
