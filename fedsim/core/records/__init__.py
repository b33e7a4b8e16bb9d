"""What runs write and reports read: the tables, the keys of manifests, and what their values mean."""
