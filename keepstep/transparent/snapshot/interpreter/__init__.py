"""State that no object of the script holds: frames, threads and the settings of the process. Start with `stack`."""
