"""Certificates and keys for encrypted deployments.

A deployment has one superlink, which forwards messages, and one supernode for each client. Supernodes recognise the
superlink by its certificate, which is signed by an authority. Each deployment has its own authority, whose private key
is never written to disk, so that it cannot sign any other certificate. The superlink recognises supernodes by their key
pairs.
"""

from __future__ import annotations

import ipaddress
import re
import tempfile
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from fedsim.core.errors import ConfigError
from fedsim.flower.programs.expiry import AUTHORITY, issued_by_fedsim

VALID_DAYS = 365
"""How long certificates are valid. They are valid one day early, because a node's clock may be slow."""

LOOPBACK = ("localhost", "127.0.0.1", "::1")
"""The names of the loopback interface. Every certificate of a superlink is valid for them."""


class ServerFiles(NamedTuple):
    """PEM files of a superlink."""

    authority: Path
    """The certificate of the authority."""
    certificate: Path
    """The certificate of the superlink."""
    key: Path
    """The private key of the superlink, which only this user can read."""


class NodeKey(NamedTuple):
    """The files of a supernode's key pair, in OpenSSH format."""

    private: Path
    """The private key, which only this user can read."""
    public: Path


def issue_server(folder: Path, hosts: Sequence[str]) -> ServerFiles:
    """Write ``authority.pem``, ``superlink.pem`` and ``superlink.key`` into ``folder``, which must exist.

    Args:
        folder: the folder for the files.
        hosts: names or addresses by which nodes reach the superlink. The certificate is also valid for ``LOOPBACK``.

    Raises:
        ConfigError: if one of ``hosts`` is neither a host name nor an IP address.
    """
    names = [_general_name(host) for host in dict.fromkeys((*LOOPBACK, *hosts))]
    signer, key = (ec.generate_private_key(ec.SECP384R1()) for _ in range(2))
    files = ServerFiles(folder / "authority.pem", folder / "superlink.pem", folder / "superlink.key")
    files.authority.write_bytes(_certificate(AUTHORITY, signer, signer))
    server_only = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH])
    files.certificate.write_bytes(
        _certificate("fedsim superlink", key, signer, x509.SubjectAlternativeName(names), server_only)
    )
    _write_private(files.key, key, PrivateFormat.PKCS8)
    return files


def renew_server(folder: Path) -> None:
    """Replace the files of :func:`issue_server` by new ones for the same hosts.

    The old authority cannot sign again, so there is a new one. ``authority.pem`` also keeps those that are still valid,
    so that nodes can change to it one by one while the superlink runs with its old certificate.

    Raises:
        ConfigError: if the folder has no certificate of fedsim, or cannot be written.
    """
    old = issued_by_fedsim(folder / "superlink.pem")
    if not old:
        raise ConfigError(f"--folder={folder}: has no superlink.pem of fedsim; give a federation that has TLS")
    hosts = [str(each.value) for each in old[0].extensions.get_extension_for_class(x509.SubjectAlternativeName).value]
    try:
        with tempfile.TemporaryDirectory(dir=folder) as temporary:  # so that a full disk leaves the old files
            new = issue_server(Path(temporary), hosts)
            with new.authority.open("ab") as file:
                for each in issued_by_fedsim(folder / new.authority.name):
                    if each.not_valid_after_utc > datetime.now(UTC):
                        file.write(each.public_bytes(Encoding.PEM))
            for path in new:
                path.replace(folder / path.name)
    except OSError as error:
        raise ConfigError(f"--folder={folder}: cannot be written: {error.strerror}") from None


def issue_node_key(folder: Path, name: str) -> NodeKey:
    """Write a new P-384 key pair into ``folder``, as ``NAME.key`` and ``NAME.pub``, and return these files."""
    key = ec.generate_private_key(ec.SECP384R1())
    files = NodeKey(folder / f"{name}.key", folder / f"{name}.pub")
    _write_private(files.private, key, PrivateFormat.OpenSSH)
    public = key.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH)
    files.public.write_bytes(public + f" {name}\n".encode())
    return files


def check_host(key: str, host: str) -> str:
    """Check that ``host`` can be the name or address of a machine, and return it.

    Args:
        key: the setting with this value, for the error message.
        host: the name or address.

    Raises:
        ConfigError: if it cannot.
    """
    try:
        valid = not ipaddress.ip_address(host).is_unspecified
    except ValueError:
        valid_labels = all(re.fullmatch(r"(?!-)[A-Za-z0-9-]{1,63}(?<!-)", label) for label in host.split("."))
        # A name that consists of digits and dots is a misspelt address.
        valid = valid_labels and len(host) <= 253 and not re.fullmatch(r"[0-9.]+", host)
    if not valid:
        raise ConfigError(f"{key}={host}: must be a host name or an IP address that nodes can reach")
    return host


def _general_name(host: str) -> x509.GeneralName:
    """Return a host name or an IP address as an entry for a certificate."""
    check_host("host", host)
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _certificate(
    name: str, key: ec.EllipticCurvePrivateKey, signer: ec.EllipticCurvePrivateKey, *extensions: x509.ExtensionType
) -> bytes:
    """Return a certificate in PEM format.

    Args:
        name: who owns the key, the certificate's subject.
        key: the key pair; the certificate contains the public key.
        signer: the authority's key pair. If it is ``key``, the result is the certificate of the authority, which can
            sign others.
        extensions: further fields of the certificate.
    """
    is_authority, now = key is signer, datetime.now(UTC)
    usage = x509.KeyUsage(
        digital_signature=not is_authority,
        key_cert_sign=is_authority,
        crl_sign=is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    builder = (
        x509.CertificateBuilder()
        .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)]))
        .issuer_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, AUTHORITY)]))
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=1))
        .not_valid_after(now + timedelta(days=VALID_DAYS))
        .add_extension(x509.BasicConstraints(ca=is_authority, path_length=0 if is_authority else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), critical=False)
    )
    for extension in extensions:
        builder = builder.add_extension(extension, critical=False)
    return builder.sign(signer, hashes.SHA384()).public_bytes(Encoding.PEM)


def _write_private(path: Path, key: ec.EllipticCurvePrivateKey, form: PrivateFormat) -> None:
    """Write a private key to a new file that only this user can read."""
    path.touch(mode=0o600, exist_ok=False)  # while the file is empty, so that no other user can ever read the key
    path.write_bytes(key.private_bytes(Encoding.PEM, form, NoEncryption()))
