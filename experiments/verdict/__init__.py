"""How often the verdict of a study is right, with its tuning included."""
