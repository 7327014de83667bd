"""FSDP2's sums between machines, which overlap with the backward pass."""
