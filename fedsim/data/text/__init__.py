"""Makes data sets of the texts in tables: texts with labels, prompts with answers, chats, and words with tags."""
