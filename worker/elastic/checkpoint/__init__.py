"""Saving, loading and gathering models by the names of their tensors, however they are split."""
