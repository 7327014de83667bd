"""Conversion of tensors to and from network payloads: buffers, compression and device copies."""
