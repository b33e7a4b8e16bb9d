"""Computes a model of transformers without the work that no loss needs: padding, repeated prefixes, unused logits.

``architectures`` says for which models this is known to be right. ``places`` chooses the tokens of a batch, ``layers``
computes them, and ``call`` makes a forward pass of both. The model keeps its own code, and only fedsim's copy of it is
touched, for the length of one call.
"""
