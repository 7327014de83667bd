"""A scale model of two real machines on the fake CUDA. docs/performance.md has the method."""
