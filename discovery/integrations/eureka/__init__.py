"""Eureka's REST protocol (docs/integrations/eureka/reference.md). A Eureka instance is stored as a native one.

``routes`` has the route table and the writes, and ``fetches`` the reads. ``listing`` tracks what changed recently,
``mapping`` converts instances, and ``formats`` reads and writes JSON and XML.
"""
