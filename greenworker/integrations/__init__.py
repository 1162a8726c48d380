"""What the worker changes in other libraries, with a module or folder for each."""
