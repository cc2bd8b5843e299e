"""How a caller carries on after a failure: which server it tries next, and when. No I/O."""
