"""A scale model of real machines on the fake CUDA; see docs/internals/benchmarks.md."""
