// Keeps the pieces of a large download on disk. IndexedDB is the only such storage over plain HTTP.
//
// Each download has its own database. A browser delays the deletion of a database until its tab has closed it.

const PREFIX = "export-";
const NO_ROOM = "The browser has no room for this file. Export a shorter range, or use mainstem topic search.";

/** Deletes the records that closed tabs have left behind. */
export async function deleteSpools(): Promise<void> {
  for (const { name } of await indexedDB.databases()) if (name?.startsWith(PREFIX)) indexedDB.deleteDatabase(name);
}

export class Spool {
  private constructor(private readonly database: IDBDatabase) {}

  static open(): Promise<Spool> {
    return new Promise((resolve, reject) => {
      const opening = indexedDB.open(`${PREFIX}${Math.random()}`);
      opening.onupgradeneeded = () => opening.result.createObjectStore("pieces", { autoIncrement: true });
      opening.onsuccess = () => resolve(new Spool(opening.result));
      opening.onerror = () => reject(new Error(NO_ROOM));
    });
  }

  async add(piece: Blob): Promise<void> {
    await this.commit((store) => store.add(piece));
  }

  /** The blobs refer to files, which Firefox removes with the database even while they are in use. */
  pieces(): Promise<Blob[]> {
    return this.commit((store) => store.getAll() as IDBRequest<Blob[]>);
  }

  delete(): void {
    this.database.close();
    indexedDB.deleteDatabase(this.database.name);
  }

  private commit<T>(act: (store: IDBObjectStore) => IDBRequest<T>): Promise<T> {
    return new Promise((resolve, reject) => {
      const transaction = this.database.transaction("pieces", "readwrite");
      const request = act(transaction.objectStore("pieces"));
      transaction.oncomplete = () => resolve(request.result);
      transaction.onabort = () => reject(new Error(NO_ROOM));
    });
  }
}
