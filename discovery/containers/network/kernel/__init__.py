"""Write a plan for ``nft`` and ``ip``, apply it, and read and follow the kernel through netlink."""
