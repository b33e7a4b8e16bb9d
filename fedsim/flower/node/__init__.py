"""The code of the client app: a node's data, training, evaluation and state."""
