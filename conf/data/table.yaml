# Your own table in CSV, Excel or parquet files: a row per example, a column for the label, maybe one for the client
_target_: fedsim.data.files.TableFile
