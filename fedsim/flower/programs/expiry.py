"""Warns in the last month of the certificates that fedsim has issued."""

from __future__ import annotations

import argparse
import logging
import sys
import threading
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509

from fedsim.core.errors import warn_once

logger = logging.getLogger("flwr")

AUTHORITY = "fedsim deployment authority"
"""The authority's name in its certificate."""

WARNING_DAYS = 30
"""How long before the end of a certificate the warnings begin."""


def valid_until(file: Path) -> datetime | None:
    """Return when the last of fedsim's certificates in a file expires; None if it has none."""
    return max((each.not_valid_after_utc for each in issued_by_fedsim(file)), default=None)


def expiry_warning(file: Path, end: datetime | None) -> str | None:
    """Return the warning about a file that is valid until ``end``; None before its last ``WARNING_DAYS``."""
    now = datetime.now(UTC)
    if end is None or end - now > timedelta(days=WARNING_DAYS):
        return None
    state = "expires" if now < end else "expired"
    return (
        f"{file}: {state} on {end:%Y-%m-%d %H:%M} UTC, after which no node can connect; run fedsim deploy --renew on "
        "the server, restart each supernode with the new authority.pem, and then the superlink"
    )


def warn_of_expiry(folder: Path) -> None:
    """Warn if the certificate in the folder of a federation expires soon, or has expired."""
    file = folder.absolute() / "superlink.pem"
    if text := expiry_warning(file, valid_until(file)):
        warn_once(text)


def issued_by_fedsim(file: Path) -> list[x509.Certificate]:
    """Return the certificates of a file, without those of other authorities. Flower reports an unreadable file."""
    try:
        found = x509.load_pem_x509_certificates(file.read_bytes())
    except (OSError, ValueError):
        return []
    return [each for each in found if each.issuer.rfc4514_string() == f"CN={AUTHORITY}"]


def watch_certificate(option: str) -> None:
    """Warn on each day of the last month of the certificate that an option of the program names."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument(option, dest="file", nargs="?", type=Path)
    file = parser.parse_known_args(sys.argv[1:])[0].file
    if file and (end := valid_until(file)):  # read once, because the program keeps it until a restart
        _warn_daily(file, end)


def _warn_daily(file: Path, end: datetime) -> None:
    if text := expiry_warning(file, end):
        logger.warning("%s", text)
    tomorrow = threading.Timer(24 * 3600, _warn_daily, (file, end))
    tomorrow.daemon = True
    tomorrow.start()
