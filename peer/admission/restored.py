"""The statements in a backup, which a restored device follows until the members have supplied their documents.

Without them, it would obey a stolen founder that it has banned. A backup does not have the whole documents, because
their posts name models that the restored device lacks.
"""

import contextlib
from collections.abc import Collection, Mapping
from pathlib import Path

from peer.admission.frozen import FrozenDocuments
from peer.admission.register import JOINED
from peer.admission.statements import Changes, statements_in
from peer.core.messages import PeerId, PublicKey
from peer.identity import peer_id_of, public_key_of
from peer.state.documents import DocumentStore
from peer.state.journal import Journal
from peer.state.schema import STATEMENTS, Entries
from peer.store.state_files import RESTORED_FILE


class RestoredStatements(FrozenDocuments):
    """The statements that a restore has left in the state `folder`."""

    file = RESTORED_FILE

    def completed(self, documents: Mapping[PublicKey, Entries], own: PeerId) -> dict[PublicKey, Entries]:
        """Return `documents` with the restored statements that they still lack."""
        completed = dict(documents)
        for peer, restored in self.of.items():
            author = public_key_of(peer)
            if peer == own:
                completed[author] = {**self.lacking(documents.get(author, {}), own), **documents.get(author, {})}
            elif author not in documents:
                completed[author] = {key: text for key, text in restored.items() if key != JOINED}
        return completed

    def lacking(self, document: Entries, own: PeerId) -> dict[tuple[str, str], str]:
        """Return the restored statements that the local `document` must get.

        One with the old date of joining is from the members, and may have withdrawn statements since the backup. It
        gets only the bans of higher founders, because members may never have received them.
        """
        restored = self.of.get(own, {})
        keys = restored.keys() - document.keys() - {JOINED}
        if JOINED in document and document[JOINED] == restored.get(JOINED):
            founders = statements_in(restored).deposed - statements_in(document).deposed
            keys = {key for key in keys if founders.intersection(key[1].split("/"))}
        return {key: restored[key] for key in sorted(keys)}

    def settle(self, documents: Mapping[PublicKey, Entries], own: PeerId, founders: Collection[PeerId]) -> Changes:
        """Forget the statements that `documents` have replaced, and return those that this device must write again.

        Of the other members, only `founders` stay, because the documents of others may never return.
        """
        document = documents.get(public_key_of(own), {})
        lacking = self.lacking(document, own)
        awaited = [one for one in founders if one != own and public_key_of(one) not in documents]
        self.keep_only([*awaited, own] if lacking or JOINED not in document else awaited)
        return dict(lacking) if JOINED in document else {}

    def add_journal(self, path: Path) -> None:
        """Add the statements in the journal at `path`, which no daemon uses. Raises `StoreError`."""
        store = DocumentStore()
        with contextlib.closing(Journal(path)) as journal:
            for entry in journal.entries():
                store.apply(entry)
        for author in store.authors():
            entries = {
                key: text for key, text in store.entries(author).items() if key[0] in STATEMENTS or key == JOINED
            }
            self.of[peer_id_of(author)] = {**self.of.get(peer_id_of(author), {}), **entries}
        self._save()
