"""What a strategy sends besides tasks: direct messages and gossip steps."""
