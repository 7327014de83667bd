"""A scale model of real machines on the fake CUDA; see benchmarks/README.md."""
