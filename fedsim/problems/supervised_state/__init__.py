"""Prepares, hands out and hashes the objects that a supervised problem holds."""
