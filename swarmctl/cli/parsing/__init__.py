"""Options, their values, help texts and shell completion."""
