"""Changes of a running job's plan: what triggers them, how they are agreed on and distributed."""
