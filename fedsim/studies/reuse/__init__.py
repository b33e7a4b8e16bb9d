"""Spares training: finds the stored runs that a study can keep, copy or continue."""
