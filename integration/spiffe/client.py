#!/usr/bin/env python3
"""A workload of the lab, on PyPI's unmodified `spiffe`. It finds the Workload API by SPIFFE_ENDPOINT_SOCKET, and prints JSON.

    client.py fetch DIRECTORY          saves the SVID and the bundles as PEM
    client.py watch                    prints a line for each update of one stream
    client.py serve PORT ID            accepts TLS from the SPIFFE ID
    client.py dial HOST PORT ID        connects by TLS to the SPIFFE ID
    client.py token AUDIENCE [ID]      fetches a JWT SVID
    client.py validate TOKEN AUDIENCE  validates one by the API, and by the bundles
    client.py guards                   prints the status of calls that the API must refuse
"""

import importlib
import json
import os
import socket
import ssl
import sys
import tempfile
import threading
from pathlib import Path
from typing import Any

import grpc  # type: ignore
from spiffe import JwtSvid, SpiffeId, WorkloadApiClient  # type: ignore

# Only some systems have this package, so mypy would want a `type: ignore` on some and refuse it on others.
PEM = importlib.import_module("cryptography.hazmat.primitives.serialization").Encoding.PEM
WAIT_SECONDS = 60
# More than one workload may open.
STREAMS = 130


def describe(context: Any) -> dict[str, Any]:
    svid = context.default_svid
    domains = sorted(bundle.trust_domain.name for bundle in context.x509_bundle_set.bundles)
    return {"id": str(svid.spiffe_id), "serial": str(svid.leaf.serial_number), "domains": domains}


def fetch(directory: str) -> dict[str, Any]:
    with WorkloadApiClient(default_timeout=WAIT_SECONDS) as client:
        context = client.fetch_x509_context()
        context.default_svid.save(Path(directory, "svid.pem"), Path(directory, "key.pem"), PEM)
        for bundle in client.fetch_x509_bundles().bundles:
            bundle.save(Path(directory, f"{bundle.trust_domain.name}.pem"), PEM)
    return describe(context)


def watch() -> None:
    def show(context: Any) -> None:
        print(json.dumps(describe(context)), flush=True)

    def end(error: Exception) -> None:
        print(json.dumps({"error": str(error)}), flush=True)

    WorkloadApiClient().stream_x509_contexts(show, end, retry_connect=False)
    threading.Event().wait()


def secure(connection: socket.socket, peer: str, is_server: bool) -> ssl.SSLSocket:
    # Only the bundle of the peer's own trust domain may vouch for it.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    domain = SpiffeId(peer).trust_domain.name
    with tempfile.TemporaryDirectory() as directory:
        if domain not in fetch(directory)["domains"]:
            raise ssl.SSLError(f"no bundle of trust domain {domain}")
        context.load_cert_chain(Path(directory, "svid.pem"), Path(directory, "key.pem"))
        context.load_verify_locations(Path(directory, f"{domain}.pem"))
    connection.settimeout(WAIT_SECONDS)
    secured = context.wrap_socket(connection, server_side=is_server)
    names: object = (secured.getpeercert() or {}).get("subjectAltName")
    if names != (("URI", peer),):
        secured.close()
        raise ssl.SSLError(f"the peer is {names}, not {peer}")
    return secured


def serve(port: str, peer: str) -> None:
    listener = socket.create_server(("", int(port)))
    while True:
        try:
            with secure(listener.accept()[0], peer, True) as secured:
                secured.sendall(peer.encode())
        except Exception as error:
            print(json.dumps({"error": str(error)}), flush=True)


def dial(host: str, port: str, peer: str) -> dict[str, Any]:
    with secure(socket.create_connection((host, int(port)), 2), peer, False) as secured:
        return {"server": peer, "client": secured.recv(256).decode(), "version": secured.version()}


def token(audience: str, subject: str = "") -> dict[str, Any]:
    with WorkloadApiClient(default_timeout=WAIT_SECONDS) as client:
        svid = client.fetch_jwt_svid({audience}, SpiffeId(subject) if subject else None)
    return {"id": str(svid.spiffe_id), "token": svid.token}


def validate(text: str, audience: str) -> dict[str, Any]:
    with WorkloadApiClient(default_timeout=WAIT_SECONDS) as client:
        domain = client.validate_jwt_svid(text, audience).spiffe_id.trust_domain
        bundle = client.fetch_jwt_bundles().get_bundle_for_trust_domain(domain)
    return {"id": str(JwtSvid.parse_and_validate(text, bundle, {audience}).spiffe_id)}


def guards() -> dict[str, Any]:
    def channel() -> Any:
        return grpc.insecure_channel(os.environ["SPIFFE_ENDPOINT_SOCKET"], [("grpc.use_local_subchannel_pool", 1)])

    def status(method: str, header: str = "true") -> str:
        channels.append(channel() if len(streams) % 10 == 0 else channels[-1])
        call = channels[-1].unary_stream(f"/SpiffeWorkloadAPI/{method}")
        streams.append(call(b"", metadata=[("workload.spiffe.io", header)] if header else [], timeout=WAIT_SECONDS))
        try:
            next(streams[-1])
            return "OK"
        except grpc.RpcError as error:
            return str(error.code().name)

    channels: list[Any] = []
    streams: list[Any] = []
    header = [status("FetchX509SVID", value) for value in ("", "false")]
    jwt = [status(method, "") for method in ("FetchJWTSVID", "FetchJWTBundles", "ValidateJWTSVID")]
    many = [status("FetchX509SVID") for _ in range(STREAMS)]
    return {"header": header, "jwt": jwt, "streams": {code: many.count(code) for code in set(many)}}


def main() -> None:
    commands: dict[str, Any] = {command.__name__: command for command in (fetch, watch, serve, dial, token, validate, guards)}
    try:
        print(json.dumps(commands[sys.argv[1]](*sys.argv[2:])))
    except Exception as error:
        print(json.dumps({"error": str(error)}))


if __name__ == "__main__":
    main()
