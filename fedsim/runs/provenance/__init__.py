"""What a run is made of: its settings, and the hashes of its code and data."""
