"""Codings: the compressed formats of tensors, one in each file."""
