"""Development tools: the Procfile runner behind ``make run``, and screenshots."""
