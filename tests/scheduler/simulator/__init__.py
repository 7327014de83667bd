"""Simulates a training step on modeled links, with gradsum's own queue, flow control and slicing.

Start with run.py. Tests use it for jobs at the rates of real machines, and benchmarks compare
measured jobs with it.
"""
