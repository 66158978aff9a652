"""Facts and assessments that the daemons share with the diagnostic commands."""
