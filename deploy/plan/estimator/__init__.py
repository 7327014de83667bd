"""The formulas with which ``gradsum plan`` estimates a training step."""
