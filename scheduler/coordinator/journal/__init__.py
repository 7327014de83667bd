"""The write-ahead journal from which a restarted coordinator resumes its jobs."""
