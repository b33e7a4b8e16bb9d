"""The life of a task, from dispatch to outcome. Begin with ``lifecycle``; the other modules are its steps."""
