"""Simulator: the real queue, credit and layout in virtual time, over a model of the links."""
