"""Dovecot: two hosts deliver to one mailbox, and each has an IMAP session on it."""

import contextlib
import os
import re
import subprocess
from collections.abc import Callable, Iterable, Iterator

from tests.apps.application import AS_NOBODY, NOBODY, Application, Failed, Site, WrongData, run

_BODY = "".join(f"line {number}\n" for number in range(500))


class Dovecot(Application):
    """Deliveries by `doveadm save`, which a session then must find and marks as seen, in one mailbox format."""

    packages = ("dovecot-imapd",)
    hosts = (0, 3)

    def __init__(self, mailbox_format: str) -> None:
        super().__init__()
        self._format = mailbox_format

    def prepare(self, site: Site) -> None:
        os.chown(site.shared, NOBODY, NOBODY)
        # no master process runs, which would collect statistics
        settings = ("ssl=no", "stats_writer_socket_path=", f"mail_location={self._format}:~/mail")
        (site.common / "dovecot.conf").write_text("\n".join([*settings, f"base_dir={site.common}/run", ""]))
        run(*_doveadm(site), "mailbox", "status", "messages", "INBOX")

    def work(self, site: Site) -> None:
        def store(token: str) -> None:
            mail = _mail(token)
            run(*_doveadm(site), "save", input=mail)
            # NOOP would trust the mtime of new/ in the index.  The other session records that after it has listed the
            # directory, which hides a delivery in between for up to two seconds, on any filesystem.
            ask(". CHECK")
            uids = re.findall(r"^\* SEARCH (\d+)$", ask(f'. UID SEARCH UNSEEN SUBJECT "<{token}>"'), re.MULTILINE)
            is_shown = len(uids) == 1 and mail in ask(f". UID FETCH {uids[0]} BODY[]")
            # Errors come first: if its mount has gone, Dovecot logs that, and still answers a search with OK.
            if errors := re.findall(r"(?:Error|Fatal|Panic): .*", log.read()):
                raise Failed(errors[0])
            if not is_shown:
                raise WrongData(f"the session does not show the mail {token} as it was delivered")

        with (site.local / "log").open() as log, _session(site) as ask:
            log.seek(0, os.SEEK_END)
            ask(". SELECT INBOX")
            site.repeat(store, pause=0.5)

    @contextlib.contextmanager
    def transaction(self, site: Site, token: str) -> Iterator[None]:
        """Append two mails in one command; the server has written the first when it asks for the second."""
        first, second = _mail(token), _mail(site.new_token())
        with _session(site) as ask:
            ask(". SELECT INBOX")
            ask(f". APPEND INBOX {{{len(first)}}}")
            ask(f"{first} {{{len(second)}}}")
            yield
            ask(second)

    def check(self, site: Site) -> Iterable[str]:
        fetch = (*_doveadm(site), "fetch", "hdr.subject body", "mailbox", "INBOX", "all")
        # Dovecot would wait two minutes for the lock file of a killed process
        for lock in (site.shared / "mail").glob("*.lock"):
            lock.unlink()
        mails = run(*fetch)
        tokens = re.findall(rf"^hdr.subject: <(.*)>\nbody:\n{_BODY}", mails, re.MULTILINE)
        if len(set(tokens)) != mails.count("hdr.subject"):
            raise WrongData("a mail is damaged, or is there twice")
        run(*_doveadm(site), "force-resync", "INBOX", quiet=False)
        # it may find a delivery that was killed
        if not run(*fetch).startswith(mails):
            raise WrongData("the index differs from the one that force-resync has built")
        return tokens


def _mail(token: str) -> str:
    return f"From: a@example.org\nSubject: <{token}>\n\n{_BODY}"


@contextlib.contextmanager
def _session(site: Site) -> Iterator[Callable[[str], str]]:
    """Yield a function that sends text to an IMAP server, and returns the answer; commands have the tag ".".

    Afterwards close the connection, and wait for the end of the server.
    """

    def ask(text: str) -> str:
        print(text, file=imap.stdin, flush=True)
        answer = ""
        for line in imap.stdout:
            if line.startswith((". OK", "+ OK")):
                return answer
            answer += line
            if line.startswith(". "):
                break
        raise Failed(f"{text[:80]}: {answer[-500:]}")

    command = [*map(str, _doveadm(site)), "exec", "imap"]
    with subprocess.Popen(command, text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as imap:
        yield ask


def _doveadm(site: Site) -> list[object]:
    return [*AS_NOBODY, "env", f"HOME={site.shared}", "USER=nobody", "doveadm", "-c", site.common / "dovecot.conf"]
