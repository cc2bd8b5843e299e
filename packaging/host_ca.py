# bundle.py appends this to the module ssl. OpenSSL looks for the default CA certificates where it was built, so the
# bundle must find those of the host itself. Setting SSL_CERT_FILE instead would also change child programs.
# ruff: noqa: D100, F821

_HOST_CA_FILES = (
    "/etc/ssl/certs/ca-certificates.crt",  # Debian, Ubuntu, Arch
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",  # Fedora, RHEL
    "/etc/ssl/ca-bundle.pem",  # SUSE
    "/etc/ssl/cert.pem",
)
_HOST_CA_DIRECTORY = "/etc/ssl/certs"


def get_default_verify_paths():
    """Return the paths of the host's CA certificates."""
    default = next(filter(os.path.isfile, _HOST_CA_FILES), _HOST_CA_FILES[0])
    file, directory = os.environ.get("SSL_CERT_FILE", default), os.environ.get("SSL_CERT_DIR", _HOST_CA_DIRECTORY)
    found = file if os.path.isfile(file) else None, directory if os.path.isdir(directory) else None
    return DefaultVerifyPaths(*found, "SSL_CERT_FILE", default, "SSL_CERT_DIR", _HOST_CA_DIRECTORY)


def _set_default_verify_paths(context):
    paths = get_default_verify_paths()
    directories = os.environ.get("SSL_CERT_DIR", _HOST_CA_DIRECTORY)  # OpenSSL accepts a list
    for location in {"cafile": paths.cafile}, {"capath": directories}:
        try:  # noqa: SIM105
            context.load_verify_locations(**location)
        except OSError, TypeError:  # OpenSSL also ignores a default that is missing or invalid
            pass


SSLContext.set_default_verify_paths = _set_default_verify_paths
