# Your own arrays x_train, y_train and so on in one npz file, or a folder of PFLlib with a file for each client
_target_: fedsim.data.files.NpzFile
