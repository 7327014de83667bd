"""Training that does not wait: ranks train alone, and sum what their parameters have changed."""
