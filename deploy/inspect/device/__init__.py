"""``gradsum doctor --device``: compares training on the accelerators with training on the CPU."""
