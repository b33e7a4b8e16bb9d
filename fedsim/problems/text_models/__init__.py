"""Recognises the batches and the layers of text models, without importing transformers."""
