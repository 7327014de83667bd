"""Benchmarks for developers. README.md has their method, and the steps to add one."""
