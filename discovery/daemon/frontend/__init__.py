"""What the main processes of nodes and edges share: their servers, and what they know of their own host."""
