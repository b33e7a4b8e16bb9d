"""Accounts that watch what a strategy does during a run. They are added from outside the event loop."""
