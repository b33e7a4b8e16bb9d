"""Records the settings of objects, and describes and names them so that runs can store and compare them."""
