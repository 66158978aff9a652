"""Tables, JSON, templates and progress indicators."""
