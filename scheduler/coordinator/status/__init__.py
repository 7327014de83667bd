"""A job's status, and the metrics and the live page that are computed from it. No I/O.

The status has the rates, so all views only format it. The bottleneck is found over its own period,
since it compares whole steps. So is the tuner's step time, which counts only steps under one plan.
"""
