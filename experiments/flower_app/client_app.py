"""The ``ClientApp``: trains fedsim's local rules on the node's data."""

from fedsim.flower.client_app import app

__all__ = ["app"]
