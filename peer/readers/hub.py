"""Uses the cache of Hugging Face if its hub does not answer."""

import ssl
import urllib.error
import urllib.request

ANSWER_S = 5.0
MAX_TIMEOUT_S = 86_400  # httpcore2 fails with a timeout of over 24 days


def prefer_cache() -> None:
    """Use only the cache if the hub is unreachable, because its library would wait for minutes.

    Call this before importing `datasets`, which reads the setting only once.
    """
    from huggingface_hub import constants

    constants.HF_HUB_OFFLINE = constants.HF_HUB_OFFLINE or not is_reachable(constants.ENDPOINT)
    constants.HF_HUB_ETAG_TIMEOUT = min(constants.HF_HUB_ETAG_TIMEOUT, MAX_TIMEOUT_S)


def is_reachable(url: str) -> bool:
    """Return whether `url` responds within `ANSWER_S` seconds. An HTTP or TLS error counts as a response."""
    request = urllib.request.Request(url, method="HEAD")  # noqa: S310  # the address is from the hub library's settings
    try:
        urllib.request.urlopen(request, timeout=ANSWER_S).close()  # noqa: S310
    except urllib.error.HTTPError as answer:
        answer.close()
        return True
    except urllib.error.URLError as error:
        return isinstance(error.reason, ssl.SSLError)
    except OSError:
        return False
    return True
