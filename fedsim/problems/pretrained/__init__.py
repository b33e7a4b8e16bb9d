"""Models of Hugging Face: their files, inputs and tasks."""
