"""Eureka's REST protocol (docs/reference/eureka.md). It only translates: a Eureka instance is a native one.

``routes`` has the route table and the writes, and ``fetches`` the reads. ``listing`` tracks what changed recently,
``mapping`` converts instances, and ``formats`` reads and writes JSON and XML.
"""
