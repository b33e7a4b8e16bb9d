"""A process that has no business with a deployment: asks what it is told to, as another user or elsewhere.

    python stranger.py ask USER HOST PORT < requests     prints the status of each answer, as JSON
    python stranger.py join USER HOST PORT AUTHORITY KEY     joins as a node with this key

Run by ``test_deploy_security.py``. The requests are a JSON list of bytes as text.
"""

from __future__ import annotations

import encodings.idna  # noqa: F401 - looked up for the first connection, which is too late for another user
import json
import os
import socket
import ssl
import sys


def ask(host: str, port: int, requests: list[str]) -> list[int]:
    """The status of the answer to each request, sent as it is over TLS, or plainly if the server has none."""
    found = []
    for request in requests:
        with socket.create_connection((host, port), timeout=60) as plain:
            trusting = ssl.create_default_context()
            trusting.check_hostname, trusting.verify_mode = False, ssl.CERT_NONE
            with trusting.wrap_socket(plain) if ENCRYPTED else plain as line:
                line.sendall(request.encode("latin-1"))
                found.append(int(line.makefile("rb").readline().split()[1]))
    return found


def join(host: str, port: int, authority: str, key: str) -> None:
    """Connect as a supernode does; ends with a status other than 0 if that is refused."""
    with http_request_response(f"{host}:{port}", False, authority, (key, key.public_key())):
        print("joined")


if __name__ == "__main__":
    what, user, host, port, *files = sys.argv[1:]
    ENCRYPTED = what != "ask-plain"
    if what == "join":
        from cryptography.hazmat.primitives.serialization import load_ssh_private_key
        from flwr.supernode.fleet_http_connection import http_request_response

        with open(files[1], "rb") as file:
            files[1] = load_ssh_private_key(file.read(), None)
    if int(user):  # only now: another user may not read the environment that this is imported from
        os.setgroups([])
        os.setgid(int(user))
        os.setuid(int(user))
    if what == "join":
        join(host, int(port), *files)
    else:
        print(json.dumps(ask(host, int(port), json.load(sys.stdin))))
