"""The rules that every definition and result of a check follows, whichever host runs it. No I/O."""
