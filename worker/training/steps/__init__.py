"""The definition of an optimizer step that all front ends share."""
