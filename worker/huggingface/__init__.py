"""The elastic Trainer, which ``gradsum.huggingface.elastic`` creates.

Its methods stand in front of a Trainer's, whose own loop still runs (trainer.py and run.py).
Callbacks cannot gate a save, so a mixin in compat/huggingface.py overrides two private methods.
"""
