"""The grammars of what users type: durations, sizes, ports, addresses and regular expressions. No I/O."""
