"""Sparse gradients of embedding tables that every rank holds."""
